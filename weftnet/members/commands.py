"""The node's side of the commands that change the member list, such as ``weft invite``.

The HTTP API calls these methods. A method that fails raises ConfigError with a text for the user.

Ref: docs/guides/members.md.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from typing import Final

import anyio
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.base.ip import join_host_port
from weftnet.base.log import kv
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.contract.advice import if_gone
from weftnet.contract.members import (
    TOKEN_SHOWN_LEN,
    ChangeOutcome,
    Invite,
    JoinResult,
    TokenState,
)
from weftnet.crypto.host_key import PrivateKey
from weftnet.members import status, storage
from weftnet.members.host_names import HostNames
from weftnet.members.invitations import TTL_MAX_S, Invitation, Invitations
from weftnet.members.member_list import Change
from weftnet.members.records import SIGNED_MAX, Admins, Admit, Host, Revoke
from weftnet.members.replication import Check
from weftnet.members.roster import SignedRoster, found_network
from weftnet.members.service import MemberService
from weftnet.members.storage import Stored
from weftnet.members.tokens import ADDRESSES_MAX, NAMES_LEN_MAX, NETWORK_LEN, Token, TokenError
from weftnet.mesh.connection.key_handshake import Keyless
from weftnet.mesh.dialer import parse_peer_text
from weftnet.mesh.endpoints import split_addr
from weftnet.mesh.lookup import UnresolvedError, resolve
from weftnet.state import key_files

#: Maximum time for which the first invitation waits until the hosts that share the password have
#: announced their keys.
_KEYS_WAIT_S: Final = 3.0
#: A host that booted less than _BOOTED_S ago may have been reinstalled. Its first invitation waits
#: until the node has run for _REDIAL_S, so that the members of a former network can dial it.
_BOOTED_S: Final = 300.0
_REDIAL_S: Final = 12.0
_SHOWN_MAX: Final = 20
#: Maximum number of other members' addresses in a token.
_RELAYS_MAX: Final = 2
_PRIVATE: Final = tuple(
    map(ip_network, ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"))
)
_HOST_NAME: Final = re.compile(r"[\w.-]+", re.ASCII)

log = logging.getLogger(__name__)


class MemberCommands:
    """The member commands of one node.

    ``shared`` are the node's options that all hosts must share. The response to an invitation lists
    them.
    """

    def __init__(self, service: MemberService, shared: Sequence[str] = ()) -> None:
        self._service = service
        self._mesh = service.node.mesh
        self._shared = tuple(shared)
        self.leave = service.leave

    @property
    def _roster(self) -> SignedRoster:
        if (roster := self._service.roster) is None:
            raise ConfigError(
                str(self._service.not_a_member_warning() or "")
                or "this network has no member list yet; the first 'weft invite' makes one"
            )
        return roster

    @property
    def _as_admin(self) -> SignedRoster:
        if not (roster := self._roster).since:
            has_root = self._service.files.root(roster.list.network).exists()
            way = status.way_to_admin(roster, self._mesh, self._names, has_root=has_root)
            raise ConfigError(f"this host is not an admin; {way}")
        return roster

    @property
    def _names(self) -> HostNames:
        return self._service.names()

    # --- tokens ----------------------------------------------------------------------------------

    async def invite(self, uses: int, ttl_s: float, addresses: Sequence[str] = ()) -> Invite:
        """Make a token. The first token of a network also creates its root key."""
        if not 1 <= uses <= SIGNED_MAX:
            raise ConfigError(f"--uses: {uses} is not between 1 and {SIGNED_MAX}")
        if not 0 < ttl_s <= TTL_MAX_S:
            raise ConfigError("--ttl: a token lasts for at most a year")
        names, found, shown = await self._addresses(addresses)
        service, root_file = self._service, ""
        is_alone = service.roster is None and not self._mesh.connection_count
        if is_alone and time.clock_gettime(time.CLOCK_BOOTTIME) < _BOOTED_S:
            await anyio.sleep(max(0.0, service.started_at + _REDIAL_S - self._mesh.now()))
        async with service.lock:
            if (warning := service.not_a_member_warning()) is not None:
                raise ConfigError(
                    f"{warning}. For a separate network, run 'weft admin new-root' on this host"
                )
            if service.roster is None:
                root_file = await self._found(self._first_keyless())
            roster = self._as_admin
            invitations, secret = service.invitations.with_new(roster, uses, ttl_s, time.time())
            network, stamp = roster.list.network[:NETWORK_LEN], roster.list.stamp
            await service.commit(None, invitations)
        needs_password = roster.keyless is Keyless.PASSWORD
        if root_file and needs_password:
            await self._wait_for_keys(roster)
        own = self._mesh.options.name
        token = Token(roster.key.public, secret, found, uses > 1, network, stamp, own, names)
        ident = token.id.hex()[:TOKEN_SHOWN_LEN]
        return Invite(token.encode(), self._shared, shown, root_file, ident, needs_password)

    async def join(self, text: str, peers: Sequence[str] = ()) -> JoinResult:
        """Join by a token; ``peers`` are further ``HOST:PORT`` that may lead to its inviter."""
        try:
            token = Token.parse(text)
        except TokenError as err:
            raise ConfigError(f"--join: {err}") from err
        return await self._service.join(token, peers)

    async def tokens(self) -> list[TokenState]:
        """List the tokens of this host, the oldest first."""
        if (roster := self._service.roster) is None:
            return []
        return [
            TokenState(
                each.id.hex()[:TOKEN_SHOWN_LEN],
                each.uses + each.used,
                each.used,
                each.expires_at,
                each.end or "valid",
            )
            for each in self._service.invitations.current(roster, time.time())
        ]

    async def cancel_tokens(self, texts: Sequence[str] = ()) -> int:
        """Cancel the given tokens of this host, or else all; return how many of them were valid."""
        service, roster = self._service, self._roster
        async with service.lock:
            chosen = list(map(self._token, texts)) or service.invitations.all
            now, ids = time.time(), {each.id for each in chosen}
            valid = [each.id for each in service.invitations.valid(roster, now) if each.id in ids]
            settled = service.invitations.settled(roster, now)
            unended = ids.intersection(each.id for each in settled.all if each.end is None)
            await service.commit(roster.cancelling(valid), settled.cancelled(unended))
        return len(valid)

    def _token(self, text: str) -> Invitation:
        """Find a token by its ID or by its text."""
        try:
            wanted = Token.parse(text).id.hex()[:TOKEN_SHOWN_LEN]
        except TokenError:
            wanted = text.strip().lower()
        for each in self._service.invitations.all:
            if wanted == each.id.hex()[:TOKEN_SHOWN_LEN]:
                return each
        raise ConfigError("this host has no such token; give an ID from 'weft invite --list'")

    async def _addresses(
        self, given: Sequence[str]
    ) -> tuple[tuple[str, ...], tuple[tuple[str, int], ...], tuple[str, ...]]:
        """Return the host names and addresses for a token, and the texts to show to the user."""
        port, names, found, resolved = self._mesh.port, [], [], []
        for text in dict.fromkeys(given):
            host, given_port = parse_peer_text(text)
            try:
                peer = await resolve(text)
            except UnresolvedError:  # The joining host may be able to resolve the name.
                peer = None
            if peer is not None and not peer.named:
                found.append((peer.ip, given_port or port))
                continue
            if not _HOST_NAME.fullmatch(host):
                raise ConfigError(f'--address: "{text}" is neither an address nor a host name')
            names.append(join_host_port(host, given_port or port))
            ips = () if peer is None else peer.ips
            resolved += [(ip, given_port or port) for ip in ips if not ip_address(ip).is_loopback]
        if len(found) > ADDRESSES_MAX or len(" ".join(names)) > NAMES_LEN_MAX:
            raise ConfigError(
                f"--address: a token holds {ADDRESSES_MAX} addresses, and names of "
                f"{NAMES_LEN_MAX} characters in all"
            )
        shown = (*names, *(join_host_port(*each) for each in found))
        found += resolved  # The joining host may be unable to resolve the names.
        if not found:
            relays = self._relays()
            own = [(ip, port) for ip in await self._service.node.addresses()]
            found = [*own[: ADDRESSES_MAX - len(relays)], *relays]
        if not found:
            raise ConfigError("this host has no address that others could dial; give --address")
        found = list(dict.fromkeys(found))[:ADDRESSES_MAX]
        return tuple(names), tuple(found), shown or tuple(join_host_port(*one) for one in found)

    def _relays(self) -> list[tuple[str, int]]:
        """List public addresses of other members, which can relay a join from outside to here."""
        mesh = self._mesh
        keyed = [each for each in mesh.connections() if each.peer_key]
        found = [pair for one in keyed if one.outbound and (pair := split_addr(one.addr))]
        infos = (mesh.peer_info(each.peer) for each in keyed)
        found += [(ip, info.port) for info in infos if info and info.port for ip in info.ips]
        return [each for each in dict.fromkeys(found) if _is_public(each[0])][:_RELAYS_MAX]

    def _first_keyless(self) -> Keyless:
        """Return which hosts a new network admits without a key: none, if this host is alone."""
        mesh = self._mesh
        others = {*mesh.peers.names(), *self._service.node.owners(), *mesh.cached_addresses()}
        is_alone = others <= {mesh.options.name} and not mesh.count_other_configured_peers()
        if is_alone or self._service.is_locked_by_default:
            return Keyless.NONE
        return Keyless.ALL if mesh.options.password is None else Keyless.PASSWORD

    async def _found(self, keyless: Keyless) -> str:
        """Create a root key and a list with this host as its admin; return the root key's path."""
        files, options, root = self._service.files, self._mesh.options, PrivateKey.generate()
        key = await run_in_thread(storage.load_key, files)
        await run_in_thread(key_files.write, files.root(root.public), root.to_pem())
        admin = Host.of(options.name, options.nick, key.public)
        history, roster = self._service.history, self._service.roster
        history = history if roster is None else history.with_network(roster.list.network)
        history = replace(history, is_default=self._service.is_locked_by_default)
        members = found_network(root, admin, keyless)
        await self._service.replace(Stored(key, members, history=history))
        log.info("root key made; this host is the network's admin")
        return str(files.root(root.public))

    async def _wait_for_keys(self, roster: SignedRoster) -> None:
        with anyio.move_on_after(_KEYS_WAIT_S):
            while len(status.waiting(roster, self._mesh)) < len(self._mesh.peers) - 1:  # noqa: ASYNC110
                await anyio.sleep(0.05)

    # --- members ---------------------------------------------------------------------------------

    async def approve(self, texts: Sequence[str]) -> ChangeOutcome:
        """Admit hosts that are connected by the password, and have announced their keys."""
        async with self._service.lock:
            roster = self._as_admin
            waiting = status.waiting(roster, self._mesh)
            names = self._names
            found = (names.find(text, [waiting], "waiting host") for text in texts)
            hosts = list({each.key: each for each in found}.values())
            await self._service.commit(roster.signed(Admit, hosts, time.time()))
        return ChangeOutcome(tuple(map(str, hosts)))

    async def revoke(self, texts: Sequence[str], *, gone: bool = False) -> ChangeOutcome:
        """Revoke members, and wait until the remaining members have confirmed the revocation.

        With ``gone``, a name that both a former host and its replacement have selects the former.
        """
        roster, names = self._as_admin, self._names
        members = roster.list
        if roster.keyless is not Keyless.NONE:
            raise ConfigError(
                "the network is unlocked, so a revoked host could return without its key; run "
                "'weft admin lock' first"
            )
        lapsed = (*members.lapsed, *(each for each, _ in members.void.values()))
        ended = (members.revocations.values(), members.left.values())
        groups = (members.members.values(), lapsed, *ended)
        hosts = {names.find(text, groups, gone=gone): text for text in texts}
        for host in hosts:
            if members.admin(host.key) is not None:
                where = "on another admin, " if host.key == roster.key.public else ""
                raise ConfigError(
                    f"{names.describe(host)} is an admin, which only the root key revokes; "
                    f"{where}run 'weft admin remove --revoke {host.peer}', or without the root key "
                    "'weft admin new-root'"
                )
        old = [each for each in hosts if each.key in members.revocations]
        new = [names.for_revocation(one, text) for one, text in hosts.items() if one not in old]
        connected = [each for each in hosts if names.is_reachable(each)]
        # Do not wait for the disk: a full disk must not prevent a revocation.
        self._service.apply(roster.signed(Revoke, new, time.time()))
        for host in new:
            log.info("host revoked", extra=kv(peer=host.peer, nick=host.nick))
        keys = {each.key for each in hosts}
        records = (one for one, entry in members.entries(Revoke) if entry.key in keys)
        change = members.select(records)
        return await self._outcome(list(hosts), change, unchanged=old, connected=connected)

    # --- with the root key -----------------------------------------------------------------------

    async def add_admin(self, root_pem: str, text: str) -> ChangeOutcome:
        """Appoint the member ``text`` as an admin.

        Without ``text``, appoint this host, even if it is revoked or not a member.
        """
        root, roster, options = await self._root(root_pem), self._roster, self._mesh.options
        host = Host.of(options.name, options.nick, roster.key.public)
        if text:
            host = self._names.find(text, [roster.list.members.values()])
        async with self._service.lock:
            state = self._service.state
            if state is not None and state.members.has_ended(host.key):
                key = PrivateKey.generate()  # The old key stays revoked.
                change = roster.with_admin(root, Host(host.name, host.nick, key.public))
                state.members.merge(change)
                await self._service.replace(state._replace(key=key, invitations=Invitations()))
            else:
                change = roster.with_admin(root, host)
                await self._service.commit(change)
        return await self._outcome([host], change)

    async def invited_by(self, text: str, *, gone: bool = False) -> ChangeOutcome:
        """List the members whose admission depends on this admin alone."""
        invited = self._roster.invited_by(self._admin(text, gone=gone))
        return ChangeOutcome(tuple(map(self._names.describe, invited)))

    async def remove_admin(
        self,
        root_pem: str,
        text: str,
        keep: Sequence[str] | None,
        *,
        revoke: bool,
        gone: bool = False,
    ) -> ChangeOutcome:
        """Remove an admin.

        Of the hosts that the admin invited, only those in ``keep`` stay members. If ``keep`` is
        None, all of them stay.
        """
        root = await self._root(root_pem)
        roster, admin, names = self._as_admin, self._admin(text, gone=gone), self._names
        if revoke and roster.keyless is not Keyless.NONE:
            raise ConfigError("the network is unlocked; run 'weft admin lock' first")
        if roster.list.admin(admin.key) is None:  # The command is probably being repeated.
            shown = (names.describe(admin),)
            return (
                await self.revoke([admin.key.hex()])
                if revoke
                else ChangeOutcome(shown, unchanged=shown)
            )
        async with self._service.lock:
            invited = roster.invited_by(admin)
            what = f"host that {names.describe(admin)} invited"
            kept = {names.find(each, [invited], what).key for each in keep or ()}
            dropped = [] if keep is None else [each for each in invited if each.key not in kept]
            keys = {each.key for each in dropped}
            signed = names.for_revocation(admin, text) if revoke else admin
            change = roster.without_admin(root, signed, keys, time.time(), revoke=revoke)
            connected = [each for each in (admin, *dropped) if names.is_reachable(each)]
            self._service.apply(change)
        log.info("admin removed", extra=kv(peer=admin.peer, nick=admin.nick))
        return await self._outcome([admin, *dropped], change, connected=connected)

    async def lock(self, root_pem: str, *, force: bool) -> ChangeOutcome:
        """Lock the network, so that only members can connect.

        Unless ``force`` is set, refuse if that would shut out a peer or an owner of addresses.
        """
        root, roster, mesh = await self._root(root_pem), self._roster, self._mesh
        missing = status.keyless(roster, mesh, self._service.node.owners())
        names = [status.describe(mesh, name) for name in missing]
        if not mesh.is_member:
            raise ConfigError("this host is no member, so it would lock itself out")
        if (rivals := status.rivals(roster, mesh)) and not force:
            raise ConfigError(
                f"these peers have another root key: {list_some(rivals, _SHOWN_MAX)}; join them "
                "with tokens from this network's admin, or lock them out with --force"
            )
        if names and not force and roster.keyless is not Keyless.NONE:
            raise ConfigError(
                f"these peers or owners of addresses have no key: {list_some(names, _SHOWN_MAX)}; "
                "migrate them and run 'weft admin approve', or join them with tokens; --force "
                "locks them out; " + if_gone("run 'weft rmpeer' for it")
            )
        outcome = await self._set_keyless(root, Keyless.NONE)
        return ChangeOutcome(tuple(names), outcome.unconfirmed)

    async def unlock(self, root_pem: str, *, no_password: bool) -> ChangeOutcome:
        """Let hosts with the password connect without a key; with ``no_password``, any host."""
        root = await self._root(root_pem)
        if self._mesh.options.password is None and not no_password:
            raise ConfigError(
                "this host has no password, by which hosts without keys could connect; give it "
                "one, or add --no-password to let anybody join, unencrypted"
            )
        return await self._set_keyless(root, Keyless.ALL if no_password else Keyless.PASSWORD)

    async def new_root(self) -> str:
        """Start a new, locked network with only this host; return the path of its root key."""
        async with self._service.lock:
            if self._service.roster is None and self._service.not_a_member_warning() is None:
                raise ConfigError("this network has no root key yet; 'weft invite' makes the first")
            return await self._found(Keyless.NONE)

    async def _set_keyless(self, root: PrivateKey, keyless: Keyless) -> ChangeOutcome:
        roster = self._roster
        async with self._service.lock:
            change = roster.with_keyless(root, keyless)
            if roster.keyless is keyless:
                change = Change(roster.list.signed_admins)
            await self._service.commit(change)
        return await self._outcome([], change)

    def _admin(self, text: str, *, gone: bool) -> Host:
        """Find a present admin by its name, or else a former admin."""
        members = self._roster.list
        # Search the former admins too: a reinstalled one may be back as a member of the same name.
        former = {each.key for _, root in members.entries(Admins) for each in root.admins}
        hosts = (*members.revocations.values(), *members.members.values())
        groups = members.admins.admins, [each for each in hosts if each.key in former]
        return self._names.find(text, groups, "admin", gone=gone)

    async def _root(self, pem: str) -> PrivateKey:
        """Return the root key in ``pem``; if that is empty, read the key from this host's file."""
        if pem and self._service.roster is None:
            raise ConfigError(
                "this host has no member list, as after a reinstallation; run 'weft admin add "
                "--root-key FILE' on any member, then 'weft invite' there, and its command here"
            )
        path = self._service.files.root(self._roster.list.network)
        content = pem.encode() if pem else await run_in_thread(key_files.read, path)
        if content is None:
            raise ConfigError(
                f"the root key is not on this host; give its file, {path.name}, with --root-key. "
                "If it is lost, 'weft admin new-root' replaces it"
            )
        try:
            return PrivateKey.from_pem(content)
        except ValueError as err:
            raise ConfigError(f"--root-key: this is no root key: {err}") from err

    async def _outcome(
        self,
        hosts: Sequence[Host],
        change: Change,
        *,
        unchanged: Sequence[Host] = (),
        connected: Sequence[Host] = (),
    ) -> ChangeOutcome:
        """Wait for the confirmations of a change that this host has made, and describe it."""
        members = self._roster.list
        epoch = members.admins.epoch
        unconfirmed = await self._service.unconfirmed(Check.of(epoch, change))
        if members.admins.epoch == epoch and members.signed_admins != change.admins:
            raise ConfigError(
                "the root key has made another change at the same time, which has replaced this "
                "one; see 'weft members', and repeat the command"
            )
        describe = self._names.describe
        owners = members.revoked_names.intersection(self._service.node.owners())
        return ChangeOutcome(
            tuple(map(describe, hosts)),
            tuple(unconfirmed),
            tuple(str(each.peer) for each in hosts if each.peer in owners),
            self._service.write_error,
            tuple(map(describe, unchanged)),
            tuple(str(each.peer) for each in connected if each.peer in owners),
        )


def _is_public(ip: str) -> bool:
    """Return whether an address is outside the private ranges and that of carrier-grade NAT."""
    return not any(ip_address(ip) in network for network in _PRIVATE)
