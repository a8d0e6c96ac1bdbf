"""The names of the hosts in a member list, and the search for a host that a user names. Sans-IO.

A host has two nicknames. Status shows its current nickname, which the host chooses and may change.
The member list has the nickname with which the host joined, and which an admin has signed.

Both nicknames select the host in a command. So a member can neither hide behind a new nickname nor
redirect a command to another host. At worst it can make a nickname ambiguous. It cannot make a peer
name or a key ambiguous.

Ref: docs/guides/members.md#name-a-host.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import chain
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName, format_peer
from weftnet.base.text import list_some
from weftnet.contract.members import KEY_SHOWN_LEN
from weftnet.crypto.host_key import fingerprint
from weftnet.members.member_list import MemberList
from weftnet.members.records import NICK_LEN_MAX, Admins, Admit, Host, Leave, Revoke
from weftnet.mesh.interface import Mesh

#: Minimum number of hex digits of a key that select a host.
_KEY_PREFIX_MIN: Final = 8
_SHOWN_MAX: Final = 20

#: The nicknames under which renamed members were last seen, by their keys in hex.
Renamed = Mapping[str, str]


class HostNames:
    """The names of the hosts in a member list at one moment; make a new object for each command.

    ``renamed`` supplies the nicknames of renamed hosts that are down.
    """

    def __init__(self, members: MemberList, mesh: Mesh, renamed: Renamed | None = None) -> None:
        self._members, self._mesh, self._renamed = members, mesh, renamed or {}

    def current(self, host: Host) -> str:
        """Return a host's current nickname; for a host that is down, the last one that was seen."""
        peer = self._mesh.peers.get(host.peer)
        if peer is not None and peer.nick and self._members.admits(host.peer, host.key):
            return peer.nick[:NICK_LEN_MAX]
        return self._renamed.get(host.key.hex(), host.nick)

    def joined_as(self, host: Host) -> str:
        """Return the nickname with which a host was admitted."""
        is_ending = isinstance(host, Revoke | Leave)
        return self._admitted.get(host.key, host.nick) if is_ending else host.nick

    def is_renamed(self, host: Host) -> bool:
        """Return whether a host's nickname has changed since its admission."""
        return self.current(host) != self.joined_as(host)

    def is_reachable(self, host: Host) -> bool:
        """Return whether a host is a member and is reachable in the mesh."""
        return host.peer in self._reachable and self._members.admits(host.peer, host.key)

    def describe(self, host: Host) -> str:
        """Return a host's peer name with its current nickname."""
        return format_peer(host.peer, self.current(host))

    def describe_fully(self, host: Host) -> str:
        """Return a host's peer name with its current nickname, and the original one if renamed."""
        former = f", joined as {self.joined_as(host)}" if self.is_renamed(host) else ""
        return format_peer(host.peer, self.current(host) + former)

    def of_peer(self, name: PeerName) -> str:
        """Return the current nickname of the host with a peer name; "" if it is not listed."""
        host = self._by_name.get(name.octets)
        return "" if host is None else self.current(host)

    def renamed(self) -> dict[str, str]:
        """Return the changed nicknames by key, to be stored for when their hosts are down."""
        found = dict(self._renamed)
        for each in self._members.members.values():
            if (nick := self.current(each)) != each.nick:
                found[each.key.hex()] = nick
            elif found:
                found.pop(each.key.hex(), None)
        return found

    def successors(self) -> dict[Host, Host]:
        """Map each unreachable member to a newer, reachable member that has the same nickname."""
        members = self._members.members.values()
        admitted = {entry.key: entry.at for _, entry in self._members.entries(Admit)}
        heirs = (each for each in members if self.is_reachable(each) and each.key in admitted)
        latest = {self.current(one): one for one in sorted(heirs, key=lambda h: admitted[h.key])}
        latest.pop("", None)
        return {
            each: heir
            for each in members
            if not self.is_reachable(each)
            and (heir := latest.get(self.current(each))) is not None
            and admitted[heir.key] >= admitted.get(each.key, 0)
        }

    def find(
        self,
        text: str,
        groups: Sequence[Iterable[Host]],
        what: str = "member",
        *,
        gone: bool = False,
    ) -> Host:
        """Find a host by its peer name, one of its nicknames, or the beginning of its key.

        Only the first of ``groups`` that has a match counts. With ``gone``, a name that both a
        former host and its replacement have selects the former host.

        Raises:
            ConfigError: no host matches, or several do, or a host that is ``gone`` is reachable.
        """
        wanted, hosts = text.strip().lower(), [list(group) for group in groups]
        matches = [[each for each in group if _identifies(wanted, each)] for group in hosts]
        listed = chain(self._members.members.values(), self._members.revocations.values())
        is_exact = any(matches) or any(_identifies(wanted, each) for each in listed)
        if not is_exact:
            matches = [[each for each in group if self._fits(wanted, each)] for group in hosts]
        everyone = _distinct(chain(*matches))
        if not everyone:
            raise ConfigError(f"no {what} is called \"{text}\"; see 'weft members'")
        found = self._gone(wanted, everyone) if gone else _distinct(next(filter(None, matches)))
        if len(found) == 1 and not is_exact and self.is_renamed(found[0]):
            found = _distinct([*found, *self._rivals(wanted, found[0], everyone)])
        if len(found) > 1:
            keys = list_some(list(map(self._candidate, found)), _SHOWN_MAX, "; ")
            raise ConfigError(f'"{text}" is ambiguous; give one of these keys instead: {keys}')
        if gone and self.is_reachable(found[0]):
            raise ConfigError(
                f"{self.describe(found[0])} is reachable, so its containers may still use their "
                "addresses; to shut it out at once, omit --gone. A host that has just failed "
                "becomes unreachable within a minute"
            )
        return found[0]

    def for_revocation(self, host: Host, text: str) -> Host:
        """Return the host with the nickname to record in its revocation.

        ``text`` is what the admin typed to select the host. The current nickname is recorded only
        if the admin typed it, since the host chose that nickname and may have lied.
        """
        nick = self.current(host)
        is_typed = _is_nickname(text.strip().lower(), nick)
        return Host(host.name, nick if is_typed else self.joined_as(host), host.key)

    def _fits(self, wanted: str, host: Host) -> bool:
        if len(wanted) >= _KEY_PREFIX_MIN and host.key.hex().startswith(wanted):
            return True
        nicks = (self.current(host), self.joined_as(host), host.nick)
        return any(_is_nickname(wanted, each) for each in nicks)

    def _rivals(self, wanted: str, renamed: Host, matches: list[Host]) -> list[Host]:
        """List the hosts of any group that the user may have meant instead of a renamed host."""
        if self._was_revoked_as(wanted, renamed):
            return []
        members = [each for each in self._members.members.values() if self._fits(wanted, each)]
        return members if _is_nickname(wanted, self.current(renamed)) else [*members, *matches]

    def _gone(self, wanted: str, matches: list[Host]) -> list[Host]:
        """Return the host among ``matches`` that is gone, or all matches if that is not certain."""
        ended = [each for each in matches if self._members.has_ended(each.key)]
        listed = [each for each in matches if each not in ended]
        down = [each for each in listed if not self.is_reachable(each)]
        if down:
            is_replaced = len(down) == 1 and down[0] in self.successors()
            return down if is_replaced and not any(map(self.is_renamed, listed)) else matches
        if len(listed) > 1:  # One of these hosts may have failed too recently to be unreachable.
            return matches
        # No unreachable member matches. So the host that is gone has been revoked by an earlier run
        # of the same command, or has left voluntarily.
        if revoked := [each for each in ended if self._was_revoked_as(wanted, each)]:
            return [max(revoked, key=lambda one: self._members.revocations[one.key].at)]
        return ended if ended and not any(map(self.is_renamed, ended)) else matches

    def _was_revoked_as(self, wanted: str, host: Host) -> bool:
        record = self._members.revocations.get(host.key)
        return record is not None and (
            _identifies(wanted, record) or _is_nickname(wanted, record.nick)
        )

    def _candidate(self, host: Host) -> str:
        state = "is reachable" if self.is_reachable(host) else "is unreachable"
        if self._members.has_ended(host.key):
            state = "is revoked" if host.key in self._members.revocations else "has left"
        return f"{fingerprint(host.key)} for {self.describe_fully(host)}, which {state}"

    @cached_property
    def _reachable(self) -> frozenset[PeerName]:
        return self._mesh.peers.reachable()

    @cached_property
    def _admitted(self) -> dict[bytes, str]:
        admins = (each for _, root in self._members.entries(Admins) for each in root.admins)
        admits = (entry for _, entry in self._members.entries(Admit))
        return {each.key: each.nick for each in chain(admins, admits)}

    @cached_property
    def _by_name(self) -> dict[bytes, Host]:
        revoked = sorted(self._members.revocations.values(), key=lambda one: one.at)
        return {each.name: each for each in chain(revoked, self._members.members.values())}


def _identifies(wanted: str, host: Host) -> bool:
    """Return whether a text is a host's peer name or key. No other host can claim either."""
    is_key = len(wanted) >= KEY_SHOWN_LEN and host.key.hex().startswith(wanted)
    return is_key or wanted.partition("(")[0] == str(host.peer)


def _is_nickname(wanted: str, nick: str) -> bool:
    return wanted[:NICK_LEN_MAX] == nick.lower() != ""


def _distinct(hosts: Iterable[Host]) -> list[Host]:
    """Return the first record of each key."""
    found: dict[bytes, Host] = {}
    for each in hosts:
        found.setdefault(each.key, each)
    return list(found.values())
