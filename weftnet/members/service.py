"""The member list on a running node: the tasks that enforce, replicate and store it.

This is the I/O shell around :mod:`weftnet.members.roster` and :mod:`weftnet.members.replication`.
A node enforces and forwards a change of the list at once. It confirms the change when the router
has applied it and the disk has stored or refused it.

An inviter stores an admission before any peer learns of it. Otherwise a crash would make the used
token valid again.

Ref: docs/protocol/members.md.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Container, Sequence
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple, Protocol

import anyio

from weftnet.base.errors import ConfigError, RemoteProtocolError, StartRefusedError
from weftnet.base.log import UNLIMITED, kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.contract.members import TOKEN_SHOWN_LEN, JoinResult, MembersView
from weftnet.contract.warnings import NodeWarning, not_writable
from weftnet.crypto.host_key import PrivateKey
from weftnet.members import admission, joining, status, storage
from weftnet.members.host_names import HostNames, Renamed
from weftnet.members.invitations import Invitations
from weftnet.members.join_client import Admitted, Exchange, JoinClient, Routes
from weftnet.members.joining import Newcomer, Verdict
from weftnet.members.member_list import Change, MemberList
from weftnet.members.records import Admit, Host
from weftnet.members.relay import Flight, Relay, Request
from weftnet.members.replication import Check, Replication
from weftnet.members.roster import SignedRoster, found_network
from weftnet.members.storage import History, Stored
from weftnet.members.tokens import Token
from weftnet.mesh import events
from weftnet.mesh.connection.key_handshake import Hello, Keyless, Roster
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.node import MeshNode
from weftnet.mesh.timers import RateLimits
from weftnet.state.key_files import KeyFiles

#: Time within which the members must confirm a change.
CONFIRM_S: Final = 5.0
_RETRY_S: Final = 1.0
_POLL_S: Final = 0.02
#: Time for which a refusal by a peer is remembered. A lost neighbour is dialled at least once in
#: this time.
_REFUSED_S: Final = 120.0
_REFUSING_MAX: Final = 16

log = logging.getLogger(__name__)


class Targets(Protocol):
    """The node's configured peers."""

    async def set_inviter(self, peer: str) -> None:
        """Keep the node connected to its inviter at ``HOST:PORT``; "" removes the inviter.

        Raises ConfigError.
        """

    def set_former(self, former: Container[PeerName]) -> None:
        """Stop dialling the addresses of these former members."""


class Node(NamedTuple):
    """The parts of the node that :class:`MemberService` uses.

    ``enforce`` gives the mesh and the router a new or changed list, and ``until_enforced`` returns
    once the router has applied that list. ``owners`` returns the peers that own IPAM ranges.
    ``addresses`` returns the addresses at which the node can be dialled. ``settings`` are the
    node's options that all hosts must share. ``check`` gets the settings of a network that the node
    is about to join, and raises ConfigError to refuse them.
    """

    mesh: MeshNode
    enforce: Callable[[Roster], None]
    until_enforced: Callable[[], Awaitable[None]]
    owners: Callable[[], Collection[PeerName]]
    targets: Targets
    addresses: Callable[[], Awaitable[list[str]]]
    settings: dict[str, str]
    check: Callable[[dict[str, str]], object]


def open_list(files: KeyFiles, name: PeerName) -> Stored | None:
    """Read the stored state of the host ``name``; return None if it has no member list. Blocks.

    Raises:
        ConfigError: a file is damaged, or the key is another host's.
    """
    stored = storage.load(files)
    if stored is None or stored.members.owner(stored.key.public) is None:
        return stored
    if refusal := SignedRoster(stored.key, stored.members).refusal(name, stored.key.public):
        raise StartRefusedError(f"--name: {refusal}")
    return stored


class MemberService:
    """The member list of a node, which may have no list yet. Create it before the mesh runs."""

    def __init__(self, node: Node, files: KeyFiles, stored: Stored | None) -> None:
        self.node = node
        self.files = files
        self.invitations = Invitations()
        self.history = History()
        self.started_at = node.mesh.now()
        #: Held while the list or the tokens are changed and stored.
        self.lock = anyio.Lock()
        self._joining = anyio.Lock()
        self._replication = Replication(node.mesh, self._offer)
        self._relay = Relay(node.mesh, lambda: self.roster, self._submit)
        self._offered: MemberList | None = None
        self._requests: deque[Request] = deque()
        self._refusal_limits = RateLimits(burst=32, interval_s=1.0, sources_max=1024)
        #: The IP addresses of the hosts that have refused this host because it has no key, each
        #: with the time of its last refusal.
        self._refusing: dict[str, float] = {}
        self._collided_at = -math.inf
        self._requested = Trigger()
        self._changed = Trigger()
        self._storing = Reconciler(
            "store the member list",
            self._store_and_confirm,
            interval_s=self._until_expiry_s,
            retry_s=(_RETRY_S, _RETRY_S),
            expected=(ConfigError,),
        )
        self._stored: MemberList | None = None
        self._renamed: Renamed = {}
        self._stored_renamed: Renamed = {}
        self._names: HostNames | None = None
        self._default: SignedRoster | None = None
        if stored is not None:
            self._use(stored)

    def lock_by_default(self) -> None:
        """Admit nobody until this host has a list, by enforcing a list with only this host.

        Neither that list nor its keys are stored. So the first invitation, a token or a password
        has nothing to undo, and the clones of a disk image share no key.
        """
        key, options = PrivateKey.generate(), self.node.mesh.options
        admin = Host.of(options.name, options.nick, key.public)
        self._default = SignedRoster(key, found_network(PrivateKey.generate(), admin, Keyless.NONE))
        self.node.enforce(self._default)

    @property
    def is_locked_by_default(self) -> bool:
        """True while the node enforces the list of :meth:`lock_by_default`."""
        return self._default is not None and self.roster is None

    @property
    def roster(self) -> SignedRoster | None:
        """This host's key and member list; None if the host has no list."""
        return self._replication.roster

    @property
    def state(self) -> Stored | None:
        """A copy of the current state; None if the host has no list."""
        if (roster := self.roster) is None:
            return None
        return Stored(roster.key, roster.list.copy(), self.invitations, self.history, self._renamed)

    @property
    def write_error(self) -> str:
        """The reason why the current list could not be stored; "" if there is none."""
        return self._storing.last_error

    async def run(self) -> None:
        """Enforce and store the list, and admit new hosts, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._storing.run)
            tasks.start_soon(keep_running, "admit new hosts", self._serve_requests)
            await keep_running("enforce the member list", self._enforce_changes)

    async def _enforce_changes(self) -> None:
        while True:
            # Enforce before waiting, since the task may be restarting after an error.
            self._enforce()
            await self._changed.wait()

    def handle_mesh_event(self, event: events.Event) -> None:
        """Handle new connections, changed nicknames, requests to join, and refusals."""
        self._replication.handle_mesh_event(event)
        now = self.node.mesh.now()
        match event:
            case events.JoinRequested():
                self._relay.handle(event)
            case events.KeyRefused(addr=addr) if self._shows_no_membership(event):
                others = [each for each in self._refusing.items() if each[0] != host_of(addr)]
                self._refusing = dict([*others, (host_of(addr), now)][-_REFUSING_MAX:])
            case events.NameCollision():
                self._collided_at = now
            case (
                events.ConnectionEstablished() | events.RoutesChanged() | events.DirectoryChanged()
            ):
                if self.roster is not None:
                    self.names()
            case _:
                pass

    def _shows_no_membership(self, event: events.KeyRefused) -> bool:
        """Return whether a refusal shows that this host lacks the list of its peers' network."""
        if self.is_locked_by_default:  # Members dial a reinstalled host, which then refuses them.
            return event.has_key and not event.by_peer
        return event.by_peer and self.roster is None

    def names(self) -> HostNames:
        """Return the current names of the listed hosts; schedule storing any changed nicknames."""
        assert self.roster is not None
        members, mesh = self.roster.list, self.node.mesh
        if (renamed := HostNames(members, mesh, self._renamed).renamed()) != self._renamed:
            self._renamed = renamed
            self._storing.request()
        self._names = HostNames(members, mesh, renamed)
        return self._names

    def nickname_of(self, name: PeerName) -> str:
        """Return the last known nickname of a listed host; "" for a host that is not listed."""
        return "" if self._names is None else self._names.of_peer(name)

    def not_a_member_warning(self) -> NodeWarning | None:
        """Return a warning if this host has no list, and members have recently refused it."""
        since = self.node.mesh.now() - _REFUSED_S
        hosts = [host for host, at in self._refusing.items() if at > since]
        return status.not_a_member_warning(hosts) if hosts and self.roster is None else None

    def view(self) -> MembersView | None:
        """Return the list as status shows it; None if the node enforces no list."""
        if (roster := self.roster) is None:
            default = self._default
            return None if default is None else status.view(default, self.node.mesh, (), 0)
        tokens = self.invitations.valid(roster, time.time())
        return status.view(roster, self.node.mesh, self.node.owners(), len(tokens), self.names())

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings about the list."""
        mesh = self.node.mesh
        found = (
            [] if self.roster is None else list(status.warnings(self.roster, mesh, self.names()))
        )
        # Anybody can pose as a member and refuse this host, so warn only if it has no connection.
        if not mesh.connection_count and (not_a_member := self.not_a_member_warning()):
            found.append(not_a_member)
        if self.write_error:
            found.append(not_writable(self.write_error))
        return found

    # --- changes, with the lock held -------------------------------------------------------------

    async def replace(self, stored: Stored) -> None:
        """Store and use a state with a new key or another network's list. Raises ConfigError."""
        await run_in_thread(storage.save_with_key, self.files, stored)
        self._use(stored)

    async def commit(self, change: Change | None, invitations: Invitations | None = None) -> None:
        """Store records and tokens, and only then use them. Raises ConfigError."""
        state = self.state
        assert state is not None
        if change is not None:
            state.members.merge(change)
        await self._save(state._replace(invitations=invitations or self.invitations))
        if change is not None:
            self.apply(change)
        self._storing.request()  # Recalculate the next expiry, which may be that of a new token.

    def apply(self, change: Change) -> None:
        """Enforce and forward records, without waiting for the disk."""
        assert self.roster is not None
        self.roster.merge(change)
        self._enforce()

    # --- commands --------------------------------------------------------------------------------

    async def join(self, token: Token, peers: Sequence[str] = ()) -> JoinResult:
        """Join by a token while the node runs. Raises ConfigError.

        ``peers`` are further ``HOST:PORT`` that may lead to the inviter.
        """
        async with self._joining:
            host = await self._as_newcomer()
            verdict = joining.judge(token, host, self.state)
            if verdict is Verdict.DISTRUST:
                return JoinResult(applied=False, warning=joining.DISTRUSTED)
            if verdict is Verdict.IGNORE:
                with suppress(ConfigError):  # A full disk has a warning of its own.
                    await self._note(token)
                return JoinResult(applied=False)
            async with self.lock:
                key = await run_in_thread(storage.load_joining_key, self.files)
            mesh = self.node.mesh
            routes = Routes(peers, mesh.host, mesh.divert, self._through_mesh(token.peer))
            client = JoinClient(token, host, self.files, routes, self.node.check)
            admitted = await client.run(key, patient=verdict is Verdict.JOIN)
            return (
                JoinResult(applied=False) if admitted is None else await self._join(token, admitted)
            )

    async def _as_newcomer(self) -> Newcomer:
        mesh = self.node.mesh
        others = mesh.peers.reachable() - {mesh.options.name}
        return Newcomer(
            mesh.options.name,
            mesh.options.nick,
            await self.node.addresses(),
            {*others, *mesh.cached_addresses(), *self.node.owners()},
            [status.describe(mesh, name) for name in others],
        )

    def _through_mesh(self, inviter: PeerName | None) -> Callable[[], Exchange] | None:
        """Return a function that begins a session with the inviter over the mesh.

        Return None unless the inviter is already a peer, as it can be in an unlocked network.
        """
        if inviter is None or inviter not in self.node.mesh.peers:
            return None

        def begin() -> Exchange:
            session = random.getrandbits(63)

            async def exchange(records: bytes) -> bytes:
                responses, arrived = [], anyio.Event()

                def take(response: bytes) -> None:
                    responses.append(response)
                    arrived.set()

                if not self._relay.send(inviter, Flight(session, records), take):
                    raise RemoteProtocolError("the inviter has left the mesh")
                await arrived.wait()
                return responses[0]

            return exchange

        return begin

    async def _note(self, token: Token) -> None:
        async with self.lock:
            if (state := self.state) and (noted := joining.noted(token, state)) is not state:
                await self._save(noted)

    async def _join(self, token: Token, admitted: Admitted) -> JoinResult:
        name = self.node.mesh.options.name
        async with self.lock:
            known = self.state
            stored = joining.conclude(token, name, admitted.key, known, admitted.response)
            if (joined := joining.outcome(name, known, stored)).applied:
                await self.replace(stored)
                log.info("joined by a token", extra=kv(left=list(joined.left) or None))
        if joined.applied:
            await self.node.targets.set_inviter(admitted.peer)
        else:
            await self._note(token)
        return joined

    async def leave(self) -> bool:
        """End this host's membership; return whether another member has accepted the record."""
        roster, mesh = self.roster, self.node.mesh
        if roster is not None and roster.key.public in roster.list.left:
            return True
        # After a name collision, this host may be a clone with another host's key. Its record of
        # leaving would end that host's membership too.
        if roster is None or not mesh.is_member or mesh.now() < self._collided_at + _REFUSED_S:
            return False
        change = roster.leave(mesh.options.name, mesh.options.nick)
        with anyio.move_on_after(CONFIRM_S):
            while mesh.is_member and mesh.connection_count:
                self._replication.propose(change)
                with anyio.move_on_after(_RETRY_S):
                    while mesh.is_member:  # noqa: ASYNC110
                        await anyio.sleep(_POLL_S)
        return not mesh.is_member

    async def unconfirmed(self, check: Check) -> list[str]:
        """Wait up to CONFIRM_S for all members to confirm a change; list those that did not."""
        roster, mesh, replication = self.roster, self.node.mesh, self._replication
        assert roster is not None
        names = self.names()
        missing = {each.peer: names.describe(each) for each in roster.list.members.values()}
        replication.confirmations[check] = set()
        with anyio.move_on_after(CONFIRM_S), ExitStack() as ending:
            ending.callback(replication.confirmations.pop, check, None)
            ask_at = 0.0
            while missing:
                if mesh.now() >= ask_at:
                    ask_at = mesh.now() + _RETRY_S
                    replication.request(check, missing.keys() - {mesh.options.name})
                await anyio.sleep(_POLL_S)
                confirmed = replication.confirmations.setdefault(check, set())
                if replication.is_enforced(check):
                    confirmed.add(mesh.options.name)
                missing = {name: text for name, text in missing.items() if name not in confirmed}
        return sorted(missing.values())

    # --- inside ----------------------------------------------------------------------------------

    def _use(self, stored: Stored) -> None:
        roster = SignedRoster(stored.key, stored.members)
        self.invitations, self.history = stored.invitations, stored.history
        self._stored = stored.members.copy()
        self._renamed = self._stored_renamed = stored.renamed
        roster.changed.connect(lambda *_: self._changed.set())
        self._replication.use(roster)
        self._enforce()

    def _offer(self, members: MemberList) -> None:
        self._offered = self._offered or members
        self._storing.request()

    def _enforce(self) -> None:
        self._changed.clear()
        if (roster := self.roster) is None:
            return
        # Flood first, so that a revoked neighbour gets its revocation before it is disconnected.
        self._replication.flood()
        self.names()
        mesh, is_unlocked = self.node.mesh, roster.keyless is not Keyless.NONE
        own = roster.list.owner(roster.key.public)
        is_alone = len(roster.list.members) == 1
        mesh.is_invited = isinstance(own, Admit) and bool(own.token) and not is_alone
        self.node.targets.set_former(roster.former)
        self.node.enforce(roster)
        mesh.describe(
            root=roster.list.network if is_unlocked else b"",
            key=roster.key.public if is_unlocked and not mesh.is_member else b"",
        )
        self._storing.request()

    async def _save(self, state: Stored) -> None:
        await run_in_thread(storage.save, self.files, state)
        self.invitations, self.history = state.invitations, state.history
        self._stored, self._stored_renamed = state.members, state.renamed

    def _until_expiry_s(self) -> float | None:
        now = time.time()
        expiries = [each.expires_at - now for each in self.invitations.all if each.end is None]
        return max(min(expiries), _RETRY_S) if expiries else None

    async def _store_and_confirm(self) -> None:
        try:
            async with self.lock:
                members = await self._store()
        except ConfigError:
            if self.roster is not None:  # The list is enforced although it is not stored.
                await self._confirm(self.roster.list.copy())
            raise
        if members is not None:
            await self._confirm(members)

    async def _confirm(self, members: MemberList) -> None:
        """Confirm a state of the list once the router has applied it."""
        if self._changed.is_set():
            self._enforce()
        with anyio.move_on_after(_RETRY_S):
            if members.revoked_names:
                await self.node.until_enforced()
            self._replication.enforced(members)
            return
        self._storing.request()

    async def _store(self) -> MemberList | None:
        """Store whatever has changed; return a copy of the stored list, or None without a list.

        This covers new records, ended tokens, new nicknames, and a first list that a peer has sent.
        """
        if self.roster is None and self._offered is not None:
            key = await run_in_thread(storage.load_key, self.files)
            await self.replace(Stored(key, self._offered))
            log.info("the network has begun to use host keys")
        self._offered = None
        if self.roster is None:
            return None
        if self._changed.is_set():
            self._enforce()
        members, settled = (
            self.roster.list.copy(),
            self.invitations.settled(self.roster, time.time()),
        )
        is_stored = self._stored is not None and _digests(self._stored) == _digests(members)
        is_stored = is_stored and self._renamed == self._stored_renamed
        if not is_stored or settled.all != self.invitations.all:
            await self._save(Stored(self.roster.key, members, settled, self.history, self._renamed))
        return members

    def _submit(self, request: Request) -> None:
        self._requests.append(request)
        self._requested.set()

    async def _serve_requests(self) -> None:
        while True:
            while self._requests:
                request = self._requests.popleft()
                async with self.lock:
                    response = await self._decide(request)
                request.respond(response)
            await self._requested.wait()

    async def _decide(self, request: Request) -> Hello:
        roster, hello = self.roster, request.hello
        assert roster is not None
        decision = admission.decide(roster, self.invitations, hello, request.key, time.time())
        if decision.change is not None:
            try:
                await self.commit(decision.change, decision.invitations)
            except ConfigError as err:
                decision = admission.Decision(f"the inviter cannot store the admission: {err}")
        token = self.invitations.find(hello.secret)
        extra = kv(
            peer=PeerName(hello.name),
            nick=hello.nick or None,
            addr=request.addr or None,
            via=request.via,
            token=token and token.id.hex()[:TOKEN_SHOWN_LEN],
            reason=decision.refusal or None,
        )
        if decision.change is not None:
            log.info("host admitted", extra=extra | UNLIMITED)
        elif decision.refusal and not decision.needs_new_key:
            # The second use of a token is a sign of theft. So each known token has its own rate
            # limit, and a flood of unknown tokens cannot suppress this message.
            is_shown = token and self._refusal_limits.allow(token.id.hex(), self.node.mesh.now())
            log.warning("token refused", extra=extra | (UNLIMITED if is_shown else {}))
        own = self.node.mesh.options.name
        return decision.response(roster, own, request.key, self.node.settings)


def _digests(members: MemberList) -> tuple[bytes, bytes]:
    return members.digest, members.extra_digest
