"""This module reads the host ports that a runtime requests by the capability ``portMappings``.

The ports are stored in the attachment's record, from which the node publishes them. A container
that started under a list with the plugin ``portmap`` has no ports in its record. The node finds
these in the runtime's cache of CNI calls, so that it can restore them after a firewall reload too.

Ref: docs/protocol/cni.md#published-ports.
"""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import CniError
from weftnet.base.threads import run_in_thread
from weftnet.cni import fields
from weftnet.cni.cni_record import PROTOCOLS, CniRecord, PortMapping
from weftnet.cni.install import PORTMAP, is_managed
from weftnet.containers.attachments import Attachments

_WHERE: Final = "runtimeConfig.portMappings "
_PORT_KEYS: Final = ("hostport", "containerport")
#: libcni's record of an ADD to the network ``weave``, by container and interface.
_CACHED: Final = "/var/lib/cni/results/weave-{}-{}"


def with_ports(cni_record: CniRecord, runtime: Mapping[str, Any]) -> CniRecord:
    """Add the ports of a ``runtimeConfig`` to a record. Raises CniError if one is invalid.

    Runtimes list a range port by port. It is joined again, so that it needs only one rule.
    """
    listed = map(_mapping, fields.rows(runtime, "portMappings", "runtimeConfig.") or ())
    ports: list[PortMapping] = []
    for one in sorted(listed, key=lambda one: (one.protocol, one.host_ip, one.host_port)):
        if ports and one == _following(ports[-1]):
            ports[-1] = replace(ports[-1], range=ports[-1].range + 1)
        else:
            ports.append(one)
    return replace(
        cni_record,
        ports=tuple(one for one in ports if ":" not in one.host_ip),
        ports6=tuple(one for one in ports if "." not in one.host_ip),
    )


def _following(ports: PortMapping) -> PortMapping:
    """Return the mapping that would extend a range by one port."""
    outer, inner = ports.host_port + ports.range, ports.container_port + ports.range
    return PortMapping(outer, inner, ports.protocol, ports.host_ip)


def _mapping(row: object) -> PortMapping:
    # The case of a key does not matter to plugins in Go, and containerd writes "HostPort".
    given = {key.lower(): value for key, value in fields.entry(row, _WHERE).items()}
    outer, inner = (fields.number(given, key, _WHERE, 1, 0xFFFF) for key in _PORT_KEYS)
    protocol = fields.text(given, "protocol").lower() or "tcp"
    if outer is None or inner is None or protocol not in PROTOCOLS:
        raise fields.wrong(_WHERE, "entry", "mapping of a TCP, UDP or SCTP port", row)
    host_ip = fields.optional_address(given, "hostip", _WHERE)
    return PortMapping(outer, inner, protocol, str(host_ip or ""))


async def inherit_ports(attachments: Attachments) -> None:
    """Store the ports that ``portmap`` has published as a plugin of our list or of Weave Net's.

    Raises:
        ConfigError: a record cannot be written.
    """
    for record in attachments.registry.records:
        path = Path(attachments.host.files.path(_CACHED.format(*record.key)))
        stored = CniRecord.of(record)
        if stored.ports or stored.ports6:
            continue
        if (found := await run_in_thread(_with_cached_ports, stored, path)) != stored:
            memo = msgspec.json.encode(replace(found, routed_here=True)).decode()
            async with attachments.registry.lock(record.container) as locked:
                if locked.get(record.ifname) == record:
                    await locked.put(replace(record, memo=memo))


def _with_cached_ports(stored: CniRecord, path: Path) -> CniRecord:
    with suppress(OSError, ValueError, KeyError, TypeError, CniError):
        cached = json.loads(path.read_bytes())
        config = b64decode(cached["config"])
        if is_managed(config) and PORTMAP in json.loads(config)["plugins"]:
            return with_ports(stored, fields.table(cached, "capabilityArgs"))
    return stored
