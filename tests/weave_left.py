"""This program leaves on a host what Weave Net's pod leaves when its DaemonSet stops it.

    python -m tests.weave_left STATE_PREFIX ROOT [IDENT=ADDRESS ...]

In the tests, our router imitates Weave Net, restricted to its protocol. After that router has
stopped, this program runs in the host's network namespace. Following the specifications, it
converts the router's state into Weave Net's:

- the state file, with the ring and the pods' addresses
- the veth pair for the packet socket
- the pods' links, named after the beginning of their container IDs
- the rules of :mod:`tests.weave_host`

STATE_PREFIX is the stopped router's state prefix, and ROOT is the host's root directory. Each
IDENT=ADDRESS adds the allocation of a pod that ended while no router could be notified.

Ref: docs/reference/host.md#names, docs/protocol/packet-filter.md#layout,
docs/protocol/packet-filter.md#rules-of-weave-net;
docs/protocol/addresses.md#state-file-of-weave-net.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterable
from ipaddress import IPv4Address
from pathlib import Path

from tests import weave_host
from tests.migration.bolt_file import bolt_file
from weftnet.base.go import gob
from weftnet.ipam.database import IpamStore
from weftnet.ipam.store import Allocation, Identity, StoredIpam
from weftnet.ipam.wire import RingState, encode_ring
from weftnet.migration.weave_file import encode_owned
from weftnet.state.store import StateStore, state_path

STATE_FILE = "var/lib/weave/weave-netdata.db"
BRIDGE = "weave"


def main(prefix: str, root: str, *lost: str) -> None:
    """See the module."""
    with StateStore.open(prefix) as store:
        stored = IpamStore(store).load()
        if stored.identity is not None:  # it had a part of the range
            file = Path(root or "/", STATE_FILE)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(bolt_file(_values(stored.identity, stored, map(_held, lost))))
    state = state_path(prefix)
    for path in state.parent.glob(f"{state.name}*"):
        path.unlink()
    _change_links()
    _change_rules()


def _held(text: str) -> Allocation:
    ident, _, address = text.partition("=")
    return Allocation(int(IPv4Address(address)), 12, ident, is_container=False)


def _values(whose: Identity, stored: StoredIpam, lost: Iterable[Allocation]) -> dict[bytes, bytes]:
    name = int(whose.name)
    seeds = tuple(map(int, stored.seeds))
    return {
        b"version": b"\1\0",
        b"peername": gob.uint_value(name),
        b"ring": encode_ring(RingState(whose.universe, name, stored.entries, seeds)),
        b"ownedAddresses": encode_owned([*stored.allocations, *lost]),
        b"flag:peer-reclaim": gob.string_value("ok"),
    }


def _change_links() -> None:
    _run("ip", "link", "delete", "vethwe-bridge")
    _run("ip", "link", "add", "vethwe-bridge", "type", "veth", "peer", "name", "vethwe-pcap")
    _run("ip", "link", "set", "vethwe-bridge", "master", BRIDGE, "up")
    _run("ip", "link", "set", "vethwe-pcap", "up")
    for link in json.loads(_run("ip", "-j", "link", "show", "master", BRIDGE)):
        if ident := link.get("ifalias", "").partition(" ")[0]:
            name = f"vethwepl{ident[:7]}"
            _run("ip", "link", "set", link["ifname"], "down")
            _run("ip", "link", "set", link["ifname"], "name", name)
            _run("ip", "link", "set", name, "alias", "", "up")


def _change_rules() -> None:
    for family, table in (("ip", BRIDGE), ("bridge", BRIDGE)):
        _run("nft", "delete", "table", family, table, check=False)
    weave_host.add_sets()
    weave_host.add_rules(weave_host.NODE)


def _run(*argv: str, check: bool = True) -> str:
    return subprocess.run(argv, check=check, stdout=subprocess.PIPE, text=True).stdout


if __name__ == "__main__":
    main(*sys.argv[1:])
