"""Keeps the options on which a host's containers depend, whatever a launch says.

A node that started with another allocation range or peer name would discard its ring and forget its
isolated networks. Running containers would then lose their addresses, gateways and isolation. So
while the state file has containers, its values win, and the node warns that an option is not
applied. A pod is left out, since its cluster decides about the range.

Ref: docs/operate/service.md#change-an-option.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from weftnet.base.errors import OptionError
from weftnet.containers.records import AttachmentStore
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.identity import parse_name
from weftnet.ipam.address import AddressError, Cidr
from weftnet.ipam.database import IpamStore
from weftnet.linux.devices import index_of
from weftnet.migration.conflicts import takes_over
from weftnet.migration.weave_file import is_weave_state
from weftnet.networks.store import NetworkStore
from weftnet.options.declaration import declared
from weftnet.options.node import ControlOptions
from weftnet.state.own_bridge import stored_bridge
from weftnet.state.store import StateStore, state_path

_DECLARED: Final = declared(ControlOptions)
_REMEDY: Final = "to change it, first detach the containers"


def keep_options(options: ControlOptions) -> tuple[ControlOptions, list[NodeWarning]]:
    """Return the options to run with, and a warning for each given value that is not applied.

    The ``subject`` of a warning is the option's name. The call blocks.

    Raises:
        ConfigError: the state cannot be read, or the containers are on another bridge.
    """
    path = state_path(options.db_prefix)
    if options.kubernetes or not os.path.lexists(path) or is_weave_state(path):
        return options, []
    with StateStore.open(options.db_prefix) as state:
        kept: dict[str, Any] = {} if takes_over(options) else dict(_needed(options, state))
    warnings = []
    for field, value in kept.items():
        if getattr(options, field) is not None:
            name = _DECLARED[field].name
            needed = value or "another default subnet"
            text = f"{name} is not applied, since this host's containers need {needed}"
            warnings.append(NodeWarning(WarningCode.SETTINGS_NOT_APPLIED, text, _REMEDY, name))
    return replace(options, **kept), warnings


def _needed(options: ControlOptions, state: StateStore) -> Iterator[tuple[str, str]]:
    """Yield the field and the value of each option that the containers need otherwise."""
    records, ipam = AttachmentStore(state).load(), IpamStore(state).load()
    bridge = stored_bridge(state) or options.bridge
    if bridge != options.bridge and index_of(bridge) and any(e.bridge == bridge for e in records):
        raise OptionError("--weave-bridge", f"this host's containers are on {bridge}; {_REMEDY}")
    holders = {each.ident for each in ipam.allocations}
    if (owner := ipam.identity) is None or holders.isdisjoint(each.ident for each in records):
        return
    if options.name is None or parse_name(options.name) != owner.name:
        yield "name", str(owner.name)
    given = _subnet(options.ipalloc_range or "")
    is_other = options.ipalloc_range is not None and (given and given.range) != owner.universe
    if is_other:
        yield "ipalloc_range", owner.universe.as_cidr_text()
    if (default := _subnet(options.ipalloc_default_subnet)) is not None:
        # A network that contains the default subnet cannot be isolated.
        own = (each.claim.settings for each in NetworkStore(state).own_claims())
        is_taken = any(e.isolated and e.ring_subnet.range.covers(default.range) for e in own)
        if is_taken or (is_other and not default.range.overlaps(owner.universe)):
            yield "ipalloc_default_subnet", ""


def _subnet(text: str) -> Cidr | None:
    with suppress(AddressError):
        return Cidr.parse_subnet(text)
    return None
