"""Joins a network by a token before the host's node starts.

Since the node does not run yet, it can still adopt the *shared options* of the inviting host, such
as the allocation range (:mod:`weftnet.options.shared`).
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from ipaddress import IPv4Network

import anyio

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import ConfigError, OptionError, PlatformError
from weftnet.base.ip import IPV6_MTU_MIN, Family
from weftnet.base.names import PeerName
from weftnet.cli.commands.peer_name import peer_name
from weftnet.cli.terminal import notify
from weftnet.contract.members import JoinResult
from weftnet.control.membership.configured_peers import store_inviter
from weftnet.control.membership.peers_file import with_peers_file
from weftnet.control.membership.shared_options import store_shared
from weftnet.control.password import find_password
from weftnet.control.run_lock import RunLock
from weftnet.host.overlap import find_overlap, parse_allowed, third_party_routes
from weftnet.ipam.database import IpamStore
from weftnet.ipam.settings import IpamSettings, parse_allocation
from weftnet.linux.addresses import host_addresses
from weftnet.linux.listeners import is_port_taken
from weftnet.linux.settings.ipv6 import ipv6_problem
from weftnet.members import joining, storage
from weftnet.members.join_client import Admitted, JoinClient, Routes
from weftnet.members.joining import Newcomer, Verdict
from weftnet.members.service import open_list
from weftnet.members.storage import Stored
from weftnet.members.tokens import Token
from weftnet.mesh.listener import Listener, listen
from weftnet.options import shared
from weftnet.options.common import DEFAULT_RANGE
from weftnet.options.node import LaunchOptions
from weftnet.state.key_files import KeyFiles
from weftnet.state.store import StateStore

_UNSPENT = "The token is not used up"


class FirstJoin:
    """One attempt to join by a token. ``given`` are the field names of the options that are set."""

    def __init__(self, options: LaunchOptions, given: frozenset[str], token: Token) -> None:
        self._options, self._given, self._token = options, given, token
        self._files = KeyFiles(options.db_prefix)
        self._host = "" if options.host in ("::", "0.0.0.0") else options.host
        self._is_listening = False

    def run(self, peers: Sequence[str], insists: bool) -> JoinResult:
        """Join; see :func:`weftnet.cli.launch.joining.join_stopped`. Raises ConfigError."""
        options, token, files = with_peers_file(self._options), self._token, self._files
        find_password(options.password_file, os.environ)  # fail early if the password is unusable
        with RunLock(options.control_socket):
            name = PeerName.parse(peer_name(options))
            known = open_list(files, name)
            host = Newcomer(name, options.nickname, host_addresses(), self._known_peers())
            verdict = joining.judge(token, host, known)
            if verdict is Verdict.DISTRUST:
                return JoinResult(applied=False, warning=joining.DISTRUSTED)
            if verdict is Verdict.IGNORE:
                assert known is not None
                with suppress(ConfigError):  # a full disk must not keep the node from starting
                    storage.save(files, joining.noted(token, known))
                return JoinResult(applied=False)
            try:
                admitted = anyio.run(self._present, host, peers, verdict is Verdict.JOIN)
                return JoinResult(False) if admitted is None else self._store(name, known, admitted)
            except ConfigError as err:
                if insists or verdict is Verdict.JOIN:
                    raise
                return JoinResult(applied=False, warning=str(err))

    async def _present(
        self, host: Newcomer, peers: Sequence[str], patient: bool
    ) -> Admitted | None:
        routes = Routes(peers, self._host, self._accept)
        client = JoinClient(self._token, host, self._files, routes, self._take)
        return await client.run(storage.load_joining_key(self._files), patient=patient)

    async def _accept(self, take: Callable[[socket.socket], None]) -> None:
        """Accept connections in place of the node, so that the inviter can dial this host.

        The method listens on the node's port, and on the port number that the inviter uses.
        """

        async def serve(listener: Listener) -> None:
            while True:
                take((await listener.accept())[0])

        with ExitStack() as held:
            async with anyio.create_task_group() as tasks:
                for port in {self._options.port, self._token.addresses[0][1]}:
                    # Without a listener, this host can still dial the inviter.
                    with suppress(OSError):
                        for listener in listen(self._host, port):
                            tasks.start_soon(serve, held.enter_context(listener))
                            self._is_listening = True
                await anyio.sleep_forever()

    def _store(self, name: PeerName, known: Stored | None, admitted: Admitted) -> JoinResult:
        """Store the result of the join, and return it.

        The member list is stored last. Once the list exists, a repeated launch ignores the token,
        and would not store anything that is still missing.
        """
        stored = joining.conclude(self._token, name, admitted.key, known, admitted.response)
        if (joined := joining.outcome(name, known, stored)).applied:
            if settings := admitted.response.settings:
                taken = shared.take(self._options, self._given, settings)
                options = shared.applied(self._options, self._given, taken)
                store_shared(self._files, options, with_range=self._has_other_range(settings))
                if taken:
                    words = " ".join(f"{option}={value}" for option, value in taken.items())
                    notify(f"this host takes the network's options: {words}")
            own = shared.applied(self._options, self._given, shared.read(self._files.shared))
            with StateStore.open(self._options.db_prefix) as store:
                store_inviter(store, admitted.peer, own.port)
        storage.save_with_key(self._files, stored)
        return joined

    def _has_other_range(self, settings: shared.Settings) -> bool:
        if "ipalloc_range" in self._given or shared.RANGE not in settings:
            return False
        with StateStore.open(self._options.db_prefix) as store:
            owner = IpamStore(store).identity()
        return owner is not None and owner.universe.as_cidr_text() != settings[shared.RANGE]

    def _known_peers(self) -> set[PeerName]:
        with StateStore.open(self._options.db_prefix) as store:
            owners = {PeerName.from_int(each.peer) for each in IpamStore(store).load().entries}
            return owners.union(store.neighbours())

    def _take(self, settings: dict[str, str]) -> None:
        """Raise ConfigError unless the node can run with a network's settings."""
        taken = shared.take(self._options, self._given, settings)
        options = shared.applied(self._options, self._given, taken)
        if not (options.adopt or self._is_listening) and is_port_taken((self._host, options.port)):
            raise OptionError("--port", f"port {options.port} is in use. {_UNSPENT}")
        text = DEFAULT_RANGE if options.ipalloc_range is None else options.ipalloc_range
        with_range = shared.applied(options, (), {shared.RANGE: text})
        allocation, plan = parse_allocation(with_range, in_cluster=False)
        if Family.IPV6 in plan.families:
            problem = str(ipv6_problem(options.bridge) or "")
            if 0 < options.parse_mtu() < IPV6_MTU_MIN:
                problem = f"--mtu {options.mtu} is too small for it"
            if problem:
                raise ConfigError(
                    f"--join: the network has IPv6, but {problem}; or add --ip-families ipv4. "
                    f"{_UNSPENT}"
                )
        if allocation is not None:
            self._check_range(allocation, plan)

    def _check_range(self, allocation: IpamSettings, plan: AddressPlan) -> None:
        options, is_given = self._options, "ipalloc_range" in self._given
        with StateStore.open(options.db_prefix) as store:
            stored = IpamStore(store).load()
            used = stored.identity if list(stored.allocations) else None
        if not is_given and used is not None and used.universe != allocation.universe.range:
            raise ConfigError(
                f"--join: the network has the range {allocation.universe}, but this host has "
                f"addresses of {used.universe.as_cidr_text()}; check that the token is of the "
                "right network; only if this host is to move, run 'weft reset --force' first, "
                f"which disconnects its containers. {_UNSPENT}"
            )
        try:
            routes = third_party_routes(options.bridge)
        except PlatformError:  # the node itself warns if it cannot read the routes
            return
        allowed = parse_allowed(options.allow_overlap or ())
        for each in plan.ranges(IPv4Network(str(allocation.universe))):
            # If the user has given the IPv4 range, the node only warns about an overlap, so do not
            # refuse the join.
            if (route := find_overlap(each, routes, allowed)) and not (
                is_given and each.version == 4
            ):
                raise ConfigError(
                    f"--join: the network's range {each} overlaps this host's route "
                    f"{route.network}; remove the route, or add --allow-overlap {route.network}. "
                    f"{_UNSPENT}"
                )
