"""Prepares a node for the mesh: reads its password, state and member list, and picks its name."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection
from contextlib import ExitStack
from functools import partial
from typing import Final, Protocol

from weftnet.api.http_addr import loopback_ports
from weftnet.api.node_view import Remedies
from weftnet.base.address_plan import AddressPlan
from weftnet.base.names import PeerName
from weftnet.contract.ipc import OpenPath, PathRefused
from weftnet.contract.members import MembersView
from weftnet.contract.warnings import NodeWarning
from weftnet.control import identity
from weftnet.control.membership.mesh_service import CIPHERS_VARIABLE, MeshService
from weftnet.control.password import (
    BY_ADDRESS,
    check_password,
    is_locked_by_default,
    nothing_chosen,
    take_password,
    uses_host_keys,
)
from weftnet.crypto.ciphers import offer
from weftnet.host.files import HostFiles
from weftnet.ipam.settings import IpamSettings
from weftnet.members import storage
from weftnet.members.service import MemberService, Node, open_list
from weftnet.migration.conflicts import refuse_running, takes_over
from weftnet.migration.take_over import Adoption, open_state
from weftnet.migration.weave_file import is_weave_state
from weftnet.options import shared
from weftnet.options.node import ControlOptions
from weftnet.state.installation import save_installation
from weftnet.state.key_files import KeyFiles
from weftnet.state.own_bridge import save_bridge
from weftnet.state.password_record import LockRecord
from weftnet.state.store import StateStore, state_path

#: This setting repeats the records next to the state file, in case only that file is restored.
PROTECTED: Final = "protected"
#: The values of that setting: strangers were kept out by keys or a password, or by a peers file.
_BY_SECRET, _BY_ADDRESS = "", "address"


class MemberSource(Protocol):
    """The service that maintains a node's member list, and gives the list to the mesh."""

    async def run(self) -> None:
        """Keep the list up to date until cancelled."""

    def view(self) -> MembersView | None:
        """Return the list for status; None without host keys."""

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings about the list."""


def open_mesh(
    options: ControlOptions,
    plan: AddressPlan,
    allocation: IpamSettings | None,
    resources: ExitStack,
    remedies: Remedies,
    to_router: Callable[[OpenPath | PathRefused], bool],
) -> tuple[MeshService, StateStore]:
    """Read the password, open or adopt the state file, choose the name, and make the service.

    The state file is closed when ``resources`` is closed.

    Raises:
        ConfigError: an option or the state is invalid.
    """
    password = take_password(options.password_file, os.environ, options.old_password_file)
    check_password(options, password)
    has_run, protection = _last_run(options.db_prefix)
    # A node with a peers file may have run without leaving any state, and it admits no stranger.
    # The command that first gives it the file demands a choice (see ``refuse_peers``).
    is_listed = options.static is not None
    was_unencrypted = protection != _BY_SECRET if is_listed else has_run and protection is None
    is_locked = is_locked_by_default(options, password, has_run=was_unencrypted)
    # A node that has run keeps starting with peers, since it may have containers to serve.
    if is_locked and (options.adopt or options.no_host_keys or (options.peers and not has_run)):
        raise nothing_chosen()
    warnings = [BY_ADDRESS] if is_listed and not password.value else password.warnings
    password = password._replace(warnings=tuple(map(remedies.adapt, warnings)))
    given = None if options.name is None else identity.parse_name(options.name)
    files = HostFiles.of(options.host_root, options.proc_path)
    fresh = partial(identity.weave_name, files) if options.adopt else identity.random_name
    adoption = None
    if takes_over(options):
        refuse_running((options.host, options.port), loopback_ports(options.http_addr))
    if options.adopt:
        bridge = identity.bridge_mac(options.bridge)
        adoption = Adoption(
            files,
            options.adopt_db,
            lambda left: identity.choose_name(given, bridge, left, fresh),
            None if allocation is None else allocation.universe.range,
            has_pods=options.kubernetes,
        )
    store = resources.enter_context(open_state(options.db_prefix, adoption))
    name = identity.assign_name(store, given, options.bridge, fresh, is_listed=is_listed)
    chosen = os.environ.get(CIPHERS_VARIABLE, "")
    ciphers, esp = chosen or offer(), bool(chosen)
    if password.value and not (options.kubernetes or options.no_host_keys):
        storage.remove_unused(KeyFiles(options.db_prefix))
    keys = is_locked or uses_host_keys(options)
    mesh = MeshService(
        options, name, password, store, to_router, ciphers, plan.prefix, keys=keys, esp=esp
    )
    mesh.is_locked_by_default = is_locked
    save_bridge(store, options.bridge)
    save_installation(store, in_container=options.kubernetes or bool(options.host_root))
    protection = _BY_SECRET if keys or password.value else _BY_ADDRESS if is_listed else None
    store.set_or_defer(PROTECTED, protection)
    is_new = store.is_new and not options.kubernetes and protection != _BY_ADDRESS
    if options.no_password or is_locked or is_new:
        LockRecord(options.db_prefix).save(not options.no_password)
    store.mark_used()
    return mesh, store


def _last_run(db_prefix: str) -> tuple[bool, str | None]:
    """Return whether a node has run on the state file, and how it kept strangers out, if it did.

    Raises ConfigError.
    """
    path = state_path(db_prefix)
    if not os.path.lexists(path) or is_weave_state(path):
        return False, None
    with StateStore.open(db_prefix) as store:
        return not store.is_new, store.setting(PROTECTED)


def open_members(
    options: ControlOptions,
    mesh: MeshService,
    until_enforced: Callable[[], Awaitable[None]],
    owners: Callable[[], Collection[PeerName]],
) -> MemberService | None:
    """Read the signed member list, and return its service; None with ``--no-host-keys``. Blocks.

    Raises:
        ConfigError: the list cannot be read.
    """
    files, own = KeyFiles(options.db_prefix), mesh.node
    if options.no_host_keys:
        files.remove()
        return None
    node = Node(
        own,
        mesh.set_roster,
        until_enforced,
        owners,
        mesh.configured,
        mesh.own_addresses.all,
        shared.offer(options),
        partial(shared.check_running, options),
    )
    service = MemberService(node, files, open_list(files, own.options.name))
    if mesh.is_locked_by_default:
        service.lock_by_default()
    mesh.signals.mesh_event.connect(service.handle_mesh_event)
    return service
