"""The commands that change the member list. Each raises ConfigError with a sentence for the user.

Source of truth: docs/guides/members.md.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Final

import anyio
import anyio.to_thread

from weftnet.base.errors import ConfigError
from weftnet.base.ip import join_host_port
from weftnet.base.log import kv
from weftnet.base.text import list_some
from weftnet.contract.members import Invite, Outcome
from weftnet.crypto.host_key import PrivateKey
from weftnet.members import status, storage
from weftnet.members.member_list import Change
from weftnet.members.records import SIGNED_MAX, Admit, Host, Revoke
from weftnet.members.replication import Check
from weftnet.members.roster import SignedRoster, found_network
from weftnet.members.service import MemberService
from weftnet.members.storage import Stored
from weftnet.members.tokens import ADDRESSES_MAX, Token, TokenError
from weftnet.mesh.connection.key_handshake import Keyless
from weftnet.mesh.lookup import resolve
from weftnet.state import key_files

TTL_MAX_S: Final = 366 * 24 * 3600.0
#: The time for which the first invitation waits for the keys of the hosts with the password.
_KEYS_WAIT_S: Final = 3.0
_SHOWN_MAX: Final = 20

log = logging.getLogger(__name__)


class MemberCommands:
    """The commands of one node. ``shared`` are its options that a new host needs, too."""

    def __init__(self, service: MemberService, shared: Sequence[str] = ()) -> None:
        self._service = service
        self._mesh = service.node.mesh
        self._shared = tuple(shared)
        self.join = service.join

    @property
    def _roster(self) -> SignedRoster:
        if (roster := self._service.roster) is None:
            raise ConfigError("this network has no host keys; 'weft invite' begins to use them")
        return roster

    # --- tokens ----------------------------------------------------------------------------------

    async def invite(self, uses: int, ttl_s: float, addresses: Sequence[str] = ()) -> Invite:
        """Make a token, and with the first one the network's root key."""
        if not 1 <= uses <= SIGNED_MAX:
            raise ConfigError(f"--uses: {uses} is not between 1 and {SIGNED_MAX}")
        if not 0 < ttl_s <= TTL_MAX_S:
            raise ConfigError("--ttl: a token lasts for at most a year")
        found = await self._addresses(addresses)
        service, root_file = self._service, ""
        async with service.lock:
            if service.roster is None:
                root_file = await self._found(self._first_keyless())
            roster = self._roster
            roster.require_admin()
            try:
                invitations, secret = service.invitations.with_new(
                    uses, ttl_s, time.time(), roster.since, roster.list.revocations
                )
            except TokenError as err:
                raise ConfigError(str(err)) from err
            await service.commit(None, invitations)
        if root_file and roster.keyless is Keyless.PASSWORD:
            await self._wait_for_keys(roster)
        token = Token(roster.key.public, secret, found, is_reusable=uses > 1)
        shown = tuple(join_host_port(*each) for each in found)
        return Invite(token.encode(), self._shared, shown, root_file)

    async def cancel_tokens(self) -> int:
        """Cancel all tokens of this host; return the number that were valid."""
        service, roster = self._service, self._roster
        async with service.lock:
            valid = service.invitations.valid(time.time(), roster.since, roster.list.revocations)
            await service.commit(None, service.invitations.cancelled())
        return len(valid)

    async def _addresses(self, given: Sequence[str]) -> tuple[tuple[str, int], ...]:
        info = self._mesh.own_info()
        port = (info and info.port) or self._mesh.options.port
        found = [] if info is None or given else [(ip, port) for ip in info.ips]
        for text in given:
            peer = await resolve(text)
            found += [(ip, peer.port or port) for ip in peer.ips]
        if not found:
            raise ConfigError("this host has no address that others could dial; give --address")
        return tuple(dict.fromkeys(found))[:ADDRESSES_MAX]

    def _first_keyless(self) -> Keyless:
        """Return who may connect to a new network's hosts: nobody else if this one is alone."""
        mesh = self._mesh
        others = {*mesh.peers.names(), *self._service.node.owners(), *mesh.cached_addresses()}
        if others <= {mesh.options.name} and not mesh.count_other_configured_peers():
            return Keyless.NONE
        return Keyless.ALL if mesh.options.password is None else Keyless.PASSWORD

    async def _found(self, keyless: Keyless) -> str:
        """Make a root key and a list with this host as its admin; return the key's file."""
        files, options, root = self._service.files, self._mesh.options, PrivateKey.generate()
        key = await anyio.to_thread.run_sync(storage.load_key, files)
        await anyio.to_thread.run_sync(key_files.write, files.root(root.public), root.to_pem())
        admin = Host.of(options.name, options.nick, key.public)
        await self._service.replace(Stored(key, found_network(root, admin, keyless)))
        log.info("root key made; this host is the network's admin")
        return str(files.root(root.public))

    async def _wait_for_keys(self, roster: SignedRoster) -> None:
        with anyio.move_on_after(_KEYS_WAIT_S):
            while len(status.waiting(roster, self._mesh)) < len(self._mesh.peers) - 1:  # noqa: ASYNC110
                await anyio.sleep(0.05)

    # --- members ---------------------------------------------------------------------------------

    async def approve(self, texts: Sequence[str]) -> Outcome:
        """Admit hosts that have sent their keys on the password's authority."""
        async with self._service.lock:
            roster = self._roster
            roster.require_admin()
            waiting = status.waiting(roster, self._mesh)
            found = (status.find(text, [waiting], self._mesh, "waiting host") for text in texts)
            hosts = list({each.key: each for each in found}.values())
            await self._service.commit(roster.signed(Admit, hosts))
        return Outcome(tuple(map(str, hosts)))

    async def revoke(self, texts: Sequence[str]) -> Outcome:
        """Revoke members, and wait for the confirmations of the others."""
        roster = self._roster
        members = roster.list
        roster.require_admin()
        if roster.keyless is not Keyless.NONE:
            raise ConfigError(
                "the network is unlocked, so a revoked host could return without its key; run "
                "'weft admin lock' first"
            )
        groups = (members.members.values(), members.lapsed, members.revocations.values())
        hosts = list(dict.fromkeys(status.find(text, groups, self._mesh) for text in texts))
        for host in hosts:
            if members.admin(host.key) is not None:
                raise ConfigError(
                    f"{host} is an admin, which only the root key revokes; on another admin, run "
                    f"'weft admin remove --revoke {host.peer}'"
                )
        change = roster.signed(
            Revoke, [each for each in hosts if each.key not in members.revocations]
        )
        self._service.apply(change)  # a full disk must not keep a host in
        for host in hosts:
            log.info("host revoked", extra=kv(peer=host.peer, nick=host.nick))
        keys = {each.key for each in hosts}
        records = (one for one, e in members.entries() if isinstance(e, Revoke) and e.key in keys)
        return await self._outcome(hosts, Change(members.signed_admins, tuple(records)))

    # --- with the root key -----------------------------------------------------------------------

    async def add_admin(self, root_pem: str, text: str) -> Outcome:
        """Appoint a member as an admin; without ``text`` this host, whatever it is now."""
        roster, root, options = self._roster, await self._root(root_pem), self._mesh.options
        host = Host.of(options.name, options.nick, roster.key.public)
        if text:
            host = status.find(text, [roster.list.members.values()], self._mesh)
        async with self._service.lock:
            change = roster.with_admin(root, host)
            await self._service.commit(change)
        return await self._outcome([host], change)

    async def invited_by(self, text: str) -> Outcome:
        """List the members that would end with an admin."""
        return Outcome(tuple(map(str, self._roster.invited_by(self._admin(text)))))

    async def remove_admin(
        self, root_pem: str, text: str, keep: Sequence[str] | None, *, revoke: bool
    ) -> Outcome:
        """Remove an admin. Of the hosts that it invited ``keep`` stay; with None all do."""
        roster, root, admin = self._roster, await self._root(root_pem), self._admin(text)
        if revoke and roster.keyless is not Keyless.NONE:
            raise ConfigError("the network is unlocked; run 'weft admin lock' first")
        async with self._service.lock:
            invited = roster.invited_by(admin)
            what = f"host that {admin} invited"
            kept = {status.find(each, [invited], self._mesh, what).key for each in keep or ()}
            dropped = [] if keep is None else [each for each in invited if each.key not in kept]
            change = roster.without_admin(root, admin, {one.key for one in dropped}, revoke=revoke)
            self._service.apply(change)
        log.info("admin removed", extra=kv(peer=admin.peer, nick=admin.nick))
        return await self._outcome([admin, *dropped], change)

    async def lock(self, root_pem: str, *, force: bool) -> Outcome:
        """End the connections without host keys; with ``force`` also if some hosts have none."""
        roster, root, mesh = self._roster, await self._root(root_pem), self._mesh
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
                "update and approve them, or join them with tokens; 'weft rmpeer' removes a host "
                "that is gone, and --force locks them out"
            )
        outcome = await self._set_keyless(root, Keyless.NONE)
        return Outcome(tuple(names), outcome.unconfirmed)

    async def unlock(self, root_pem: str, *, no_password: bool) -> Outcome:
        """Let hosts with the password connect again; with ``no_password`` all hosts."""
        root = await self._root(root_pem)
        if self._mesh.options.password is None and not no_password:
            raise ConfigError(
                "this host has no password, by which hosts without keys could connect; give it "
                "one, or add --no-password to let anybody join, unencrypted"
            )
        return await self._set_keyless(root, Keyless.ALL if no_password else Keyless.PASSWORD)

    async def new_root(self) -> str:
        """Leave the list for a new, locked one with only this host; return the root key's file."""
        async with self._service.lock:
            if self._service.roster is None:
                raise ConfigError("this network has no root key yet; 'weft invite' makes the first")
            return await self._found(Keyless.NONE)

    async def _set_keyless(self, root: PrivateKey, keyless: Keyless) -> Outcome:
        roster = self._roster
        async with self._service.lock:
            change = roster.with_keyless(root, keyless)
            if roster.keyless is keyless:
                change = Change(roster.list.signed_admins)
            await self._service.commit(change)
        return await self._outcome([], change)

    def _admin(self, text: str) -> Host:
        return status.find(text, [self._roster.list.admins.admins], self._mesh, "admin")

    async def _root(self, pem: str) -> PrivateKey:
        """Return the root key: the given one, or else that of this host's own file."""
        path = self._service.files.root(self._roster.list.network)
        content = pem.encode() if pem else await anyio.to_thread.run_sync(key_files.read, path)
        if content is None:
            raise ConfigError(
                f"the root key is not on this host; give its file, {path.name}, with --root-key"
            )
        try:
            return PrivateKey.from_pem(content)
        except ValueError as err:
            raise ConfigError(f"--root-key: this is no root key: {err}") from err

    async def _outcome(self, hosts: Sequence[Host], change: Change) -> Outcome:
        """Wait for the confirmations of a change that this host has made."""
        members = self._roster.list
        epoch = members.admins.epoch
        unconfirmed = await self._service.unconfirmed(Check.of(epoch, change))
        if members.admins.epoch == epoch and members.signed_admins != change.admins:
            raise ConfigError(
                "the root key has made another change at the same time, which has replaced this "
                "one; see 'weft members', and repeat the command"
            )
        return Outcome(tuple(map(str, hosts)), tuple(unconfirmed))
