"""The signed member list on a running node: the shell around roster, replication and files.

A change is enforced and forwarded at once, and confirmed only when it is stored and the router has
applied it. An admission is stored before anybody learns of it, or a crash would give its token
back.

Source of truth: docs/protocol/members.md.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import ExitStack
from typing import Final, NamedTuple

import anyio
import anyio.to_thread

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.trigger import Trigger
from weftnet.contract.members import MembersView
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.members import admission, status, storage
from weftnet.members.joining import InviterUnreachableError, Newcomer, join
from weftnet.members.member_list import Change, MemberList
from weftnet.members.replication import Check, Replication
from weftnet.members.roster import SignedRoster
from weftnet.members.storage import Stored
from weftnet.members.tokens import Invitations, Token, TokenError
from weftnet.mesh import events
from weftnet.mesh.connection.key_handshake import Hello, Keyless, Roster
from weftnet.mesh.interface import Mesh
from weftnet.state import key_files
from weftnet.state.key_files import KeyFiles

#: The time in which members have to confirm a change.
CONFIRM_S: Final = 5.0
_RETRY_S: Final = 1.0
_POLL_S: Final = 0.02

log = logging.getLogger(__name__)


class Node(NamedTuple):
    """What the member list needs of its node.

    ``enforce`` gives the mesh and the router a new or changed list, and ``until_enforced`` returns
    once the router has applied that. ``owners`` returns the peers that own addresses.
    ``connect_inviter`` keeps the node connected to an address. ``source`` is that of ``--host``.
    """

    mesh: Mesh
    enforce: Callable[[Roster], None]
    until_enforced: Callable[[], Awaitable[None]]
    owners: Callable[[], Collection[PeerName]]
    connect_inviter: Callable[[tuple[str, int]], Awaitable[None]]
    source: str = ""


def open_list(files: KeyFiles, newcomer: Newcomer) -> tuple[Stored | None, tuple[str, int] | None]:
    """Read the stored list, after joining by the token that ``weft launch`` may have left. Blocks.

    Returns the state, None for a host without a list, and the inviter's address after a join.

    Raises:
        ConfigError: a file is damaged, the join has failed, or the key is another host's.
    """
    stored, inviter = storage.load(files), None
    if (text := key_files.read(files.token)) is not None:
        try:
            stored, inviter = _join_at_start(Token.parse(text.decode()), newcomer, files, stored)
        except (ConfigError, ValueError) as err:
            # a service that tried again, now without the token, would start on its own
            raise StartRefusedError(str(err)) from err
        finally:
            key_files.remove(files.token)
    if stored is not None and stored.members.owner(stored.key.public) is not None:
        roster = SignedRoster(stored.key, stored.members)
        if refusal := roster.refusal(newcomer.name, stored.key.public):
            raise StartRefusedError(f"--name: {refusal}")
    return stored, inviter


def _join_at_start(
    token: Token, newcomer: Newcomer, files: KeyFiles, known: Stored | None
) -> tuple[Stored, tuple[str, int] | None]:
    try:
        stored, inviter = join(token, newcomer, files, known)
    except InviterUnreachableError as err:
        # a container or a service may get the same token at every start
        if known is None or not known.members.admits(newcomer.name, known.key.public):
            raise
        if not (known.members.owner(token.inviter) or token.inviter in known.members.revocations):
            raise
        log.warning("token not used; this host is a member already", extra=kv(reason=str(err)))
        return known, None
    storage.save(files, stored.members, stored.invitations)
    return stored, inviter


class MemberService:
    """The list of one node, which may have none yet. Create it before the mesh runs."""

    def __init__(self, node: Node, files: KeyFiles, stored: Stored | None) -> None:
        self.node = node
        self.files = files
        self.invitations = Invitations()
        #: Held while the list or the tokens are changed and stored.
        self.lock = anyio.Lock()
        self._replication = Replication(node.mesh, self._offer)
        self._offered: MemberList | None = None
        self._requests: deque[events.JoinRequested] = deque()
        self._requested = Trigger()
        self._changed = Trigger()
        self._unstored = Trigger()
        self._stored: MemberList | None = None
        self._write_error = ""
        if stored is not None:
            self._use(stored)

    @property
    def roster(self) -> SignedRoster | None:
        """This host's key with the list; None without one."""
        return self._replication.roster

    async def run(self) -> None:
        """Serve until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._store_changes)
            tasks.start_soon(self._serve_requests)
            while True:
                await self._changed.wait()
                self._enforce()

    def handle_mesh_event(self, event: events.Event) -> None:
        """Follow new connections and requests to join."""
        self._replication.handle_mesh_event(event)
        if isinstance(event, events.JoinRequested):
            self._requests.append(event)
            self._requested.set()

    def view(self) -> MembersView | None:
        """Return the list for status; None without one."""
        if (roster := self.roster) is None:
            return None
        tokens = self.invitations.valid(time.time(), roster.since, roster.list.revocations)
        return status.view(roster, self.node.mesh, self.node.owners(), len(tokens))

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings about the list."""
        found = [] if self.roster is None else list(status.warnings(self.roster, self.node.mesh))
        if self._write_error:
            found.append(
                NodeWarning(WarningCode.STATE_NOT_WRITABLE, self._write_error, "check the disk")
            )
        return found

    # --- changes, with the lock held -------------------------------------------------------------

    async def replace(self, stored: Stored) -> None:
        """Store another key or another network's list, and use it. Raises ConfigError."""
        await self._save(stored.members, stored.invitations)
        self._use(stored)

    async def commit(self, change: Change | None, invitations: Invitations | None = None) -> None:
        """Store records and tokens, and only then use them. Raises ConfigError."""
        assert self.roster is not None
        members = self.roster.list.copy()
        if change is not None:
            members.merge(change)
        await self._save(members, invitations or self.invitations)
        self.invitations = invitations or self.invitations
        if change is not None:
            self.apply(change)

    def apply(self, change: Change) -> None:
        """Enforce and forward records, without waiting for the disk."""
        assert self.roster is not None
        self.roster.merge(change)
        self._enforce()

    # --- commands --------------------------------------------------------------------------------

    async def join(self, text: str) -> None:
        """Join by a token while the node runs. Raises ConfigError."""
        try:
            token = Token.parse(text)
        except TokenError as err:
            raise ConfigError(f"--join: {err}") from err
        options = self.node.mesh.options
        newcomer = Newcomer(options.name, options.nick, self.node.source)
        async with self.lock:
            roster = self.roster
            known = (
                None if roster is None else Stored(roster.key, roster.list.copy(), self.invitations)
            )
            stored, inviter = await anyio.to_thread.run_sync(
                join, token, newcomer, self.files, known
            )
            if roster is not None and roster.list.network == stored.members.network:
                stored.members.merge(roster.list.without())  # what has arrived meanwhile
            await self.replace(stored)
        await self.node.connect_inviter(inviter)

    async def unconfirmed(self, check: Check) -> list[str]:
        """Wait for all members to confirm a change; list those that have not in CONFIRM_S."""
        roster, mesh, replication = self.roster, self.node.mesh, self._replication
        assert roster is not None
        missing = {each.peer: str(each) for each in roster.list.members.values()}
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
        self.invitations, self._stored = stored.invitations, stored.members.copy()
        roster.changed.connect(lambda *_: self._changed.set())
        self._replication.use(roster)
        self._enforce()

    def _offer(self, members: MemberList) -> None:
        self._offered = self._offered or members
        self._unstored.set()

    def _enforce(self) -> None:
        self._changed.clear()
        if (roster := self.roster) is None:
            return
        # first, so that a revoked neighbour gets its revocation before the connection is closed
        self._replication.flood()
        self.node.enforce(roster)
        mesh, is_unlocked = self.node.mesh, roster.keyless is not Keyless.NONE
        mesh.describe(
            root=roster.list.network if is_unlocked else b"",
            key=roster.key.public if is_unlocked and not mesh.is_member else b"",
        )
        self._unstored.set()

    async def _save(self, members: MemberList, invitations: Invitations) -> None:
        await anyio.to_thread.run_sync(storage.save, self.files, members, invitations)
        self._stored, self._write_error = members, ""

    async def _store_changes(self) -> None:
        while True:
            await self._unstored.wait()
            try:
                async with self.lock:
                    members = await self._store()
            except ConfigError as err:
                self._write_error = str(err)
                await anyio.sleep(_RETRY_S)
                self._unstored.set()
                continue
            with anyio.move_on_after(_RETRY_S) as waiting:
                if members is not None and members.revoked_names:
                    await self.node.until_enforced()
            if waiting.cancelled_caught:
                self._unstored.set()
            elif members is not None:
                self._replication.enforced(members)

    async def _store(self) -> MemberList | None:
        """Store the list if it has changed, or the first one that a peer has sent; return it."""
        if self.roster is None and self._offered is not None:
            key = await anyio.to_thread.run_sync(storage.load_key, self.files)
            await self.replace(Stored(key, self._offered))
            log.info("the network has begun to use host keys")
        self._offered = None
        if self.roster is None:
            return None
        if self._changed.is_set():
            self._enforce()
        members = self.roster.list.copy()
        if self._stored is None or self._stored.digest != members.digest:
            await self._save(members, self.invitations)
        return members

    async def _serve_requests(self) -> None:
        while True:
            await self._requested.wait()
            while self._requests:
                request = self._requests.popleft()
                async with self.lock:
                    response = await self._decide(request)
                self.node.mesh.respond_to_join(request.conn, response)

    async def _decide(self, event: events.JoinRequested) -> Hello:
        roster, own = self.roster, self.node.mesh.options.name.octets
        assert roster is not None
        decision = admission.decide(roster, self.invitations, event.request, event.key, time.time())
        extra = kv(
            peer=PeerName(event.request.name), addr=event.addr, reason=decision.refusal or None
        )
        if decision.refusal:
            # strangers decide how often this happens
            log.debug("request to join refused", extra=extra)
            return Hello(own, refusal=decision.refusal, needs_new_key=decision.needs_new_key)
        if decision.change is not None:
            try:
                await self.commit(decision.change, decision.invitations)
            except ConfigError as err:
                return Hello(own, refusal=f"the inviter cannot store the admission: {err}"[:400])
            log.info("host admitted", extra=extra)
        return Hello(own, roster.credentials_of(event.key))
