"""The member list as users see it: the rows of ``weft members``, and the warnings. Sans-IO."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from weftnet.base.names import PeerName, format_peer
from weftnet.base.text import list_some
from weftnet.contract.advice import DOUBLE_ALLOCATION
from weftnet.contract.members import LOST_ADMIN_REMEDY, MemberRecord, MemberRole, MembersView
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.crypto.host_key import fingerprint
from weftnet.members.host_names import HostNames
from weftnet.members.records import SIGNED_MAX, Admin, Admit, Entry, Host, Revoke
from weftnet.members.roster import RECORD_NAMES, SignedRoster, ended_token, revoking
from weftnet.mesh.connection.key_handshake import Keyless
from weftnet.mesh.interface import Mesh

#: Maximum number of warnings about replaced members.
_REPLACED_MAX: Final = 3
#: An admin warns once it has signed this fraction of SIGNED_MAX admissions or revocations.
_LARGE: Final = 0.8


def waiting(roster: SignedRoster, mesh: Mesh) -> list[Host]:
    """List the peers that are connected by the password, and whose keys wait for approval."""
    members = roster.list
    if roster.keyless is not Keyless.PASSWORD:
        return []
    return [
        Host.of(name, nick_of(mesh, name), info.key)
        for name, info in sorted(mesh.peer_infos().items())
        if info.root == members.network
        and len(info.key) == len(members.network)
        and not (members.has_name(name) or members.owner(info.key))
        and not members.has_ended(info.key)
    ]


def keyless(roster: SignedRoster, mesh: Mesh, owners: Collection[PeerName]) -> list[PeerName]:
    """List the peers and the ``owners`` of addresses that are neither members nor revoked."""
    names = {*mesh.peers.names(), *owners} - roster.revoked
    return sorted(name for name in names if not roster.has_key(name))


def rivals(roster: SignedRoster, mesh: Mesh) -> list[str]:
    """List the peers that have another root key."""
    infos, network = mesh.peer_infos(), roster.list.network
    names = sorted(name for name, info in infos.items() if info.root not in (b"", network))
    return [describe(mesh, name) for name in names]


def way_to_admin(roster: SignedRoster, mesh: Mesh, names: HostNames, *, has_root: bool) -> str:
    """Return advice on how to run an admin's command, for a host that is not an admin."""
    admins, reachable = roster.list.active_admins(), mesh.peers.reachable()
    if has_root:
        return "it has the root key, so 'weft admin add' makes it one"
    if not admins:
        return f"all admins have left; {LOST_ADMIN_REMEDY}"
    if near := [names.describe(each) for each in admins if each.peer in reachable]:
        return (
            f"run the command on {list_some(near)}, or appoint this host with the root key: "
            "weft admin add --root-key FILE"
        )
    far = list_some(list(map(names.describe, admins)))
    return (
        f"run the command on {far}, which this host does not reach; "
        f"if that is lost, {LOST_ADMIN_REMEDY}"
    )


def describe(mesh: Mesh, name: PeerName) -> str:
    """Return a peer's name, with its nickname if that is known."""
    return format_peer(name, nick_of(mesh, name))


def nick_of(mesh: Mesh, name: PeerName) -> str:
    """Return a peer's present nickname; "" if it is not in the mesh."""
    peer = mesh.peers.get(name)
    return "" if peer is None else peer.nick


def view(
    roster: SignedRoster,
    mesh: Mesh,
    owners: Collection[PeerName],
    tokens: int,
    names: HostNames | None = None,
) -> MembersView:
    """Return the member list for status, with a row for every host that this node knows of."""
    members = roster.list
    admins = {each.key: each.nick for each in members.admins.admins}
    reachable = mesh.peers.reachable()
    names = names or HostNames(members, mesh)
    old = {each.key for each in names.successors()}

    def row(host: Host, role: MemberRole) -> MemberRecord:
        signer = admins.get(host.signer, "") if isinstance(host, Entry) else ""
        is_reachable = (
            role not in (MemberRole.REVOKED, MemberRole.LAPSED) and host.peer in reachable
        )
        name, key = str(host.peer), host.key.hex()
        renamed_to = names.current(host) if names.is_renamed(host) else ""
        return MemberRecord(
            name,
            names.joined_as(host),
            key,
            role,
            is_reachable,
            signer,
            host.key in old,
            renamed_to,
        )

    rows = [
        row(each, MemberRole.ADMIN if isinstance(each, Admin) else MemberRole.MEMBER)
        for each in members.members.values()
    ]
    applicants = waiting(roster, mesh)
    rows += (row(each, MemberRole.WAITING) for each in applicants)
    rows += (row(each, MemberRole.LAPSED) for each in lapsed_admissions(roster))
    rows += (row(each, MemberRole.LAPSED) for each, _ in members.void.values())
    rows += (row(each, MemberRole.REVOKED) for each in members.revocations.values())
    if roster.keyless is not Keyless.NONE:
        others = set(keyless(roster, mesh, owners)).difference(each.peer for each in applicants)
        rows += (
            MemberRecord(str(name), nick_of(mesh, name), "", MemberRole.KEYLESS, name in reachable)
            for name in others
        )
    is_locked = roster.keyless is Keyless.NONE
    return MembersView(
        members.network.hex(), is_locked, roster.key.public.hex(), in_order(rows), tokens
    )


def in_order(rows: Iterable[MemberRecord]) -> tuple[MemberRecord, ...]:
    """Sort rows by role, and then by nickname."""
    order = {role: at for at, role in enumerate(MemberRole)}
    return tuple(sorted(rows, key=lambda one: (order[one.role], one.label, one.name, one.key)))


def lapsed_admissions(roster: SignedRoster) -> list[Host]:
    """List the hosts that were members until their admin was removed."""
    lapsed = roster.list.lapsed
    revoked = {each.key for each in lapsed if isinstance(each, Revoke)}
    return [each for each in lapsed if isinstance(each, Admit) and each.key not in revoked]


def warnings(
    roster: SignedRoster, mesh: Mesh, names: HostNames | None = None
) -> Iterator[NodeWarning]:
    """Yield warnings about this host's membership, locking, and records that no longer count."""
    members, names = roster.list, names or HostNames(roster.list, mesh)
    if not mesh.is_member:
        yield _not_a_member(roster, mesh)
    if roster.keyless is not Keyless.NONE:
        who = "hosts with the password" if roster.keyless is Keyless.PASSWORD else "all hosts"
        yield NodeWarning(
            WarningCode.NETWORK_UNLOCKED,
            f"the network is unlocked: {who} may still join without a key",
            "when 'weft members' lists all hosts as members, run 'weft admin lock'",
        )
    lacks_password = roster.keyless is Keyless.PASSWORD and not mesh.accepts_keyless
    if lacks_password and (others := [describe(mesh, one) for one in keyless(roster, mesh, ())]):
        yield NodeWarning(
            WarningCode.PASSWORD_MISMATCH,
            f"this host reaches hosts without a key only through others: {list_some(others)}",
            "until the network is locked, give it the network's password with --password-file",
            about=(str(mesh.options.name),),
        )
    for each, heir in list(names.successors().items())[:_REPLACED_MAX]:
        yield NodeWarning(
            WarningCode.MEMBER_REPLACED,
            f"{names.describe_fully(each)} is unreachable, and the later member "
            f"{names.describe_fully(heir)} has its nickname",
            "if they are two hosts, run 'weft doctor' on the first, and give each its own "
            "nickname; only if it is that host's entry from before a reinstallation, run "
            f"'{revoking(members, each.key)} --gone' on an admin, since {DOUBLE_ALLOCATION}",
            str(each.peer),
        )
    if roster.since:
        yield from _limits(roster, mesh.options.name)
    if others := rivals(roster, mesh):
        yield NodeWarning(
            WarningCode.RIVAL_ROOT_KEY,
            f"these peers have another root key than {fingerprint(members.network)}: "
            f"{list_some(others)}",
            "join the hosts of one root key with tokens from the other's admin",
        )
    if lost := [names.describe(each) for each in lapsed_admissions(roster)]:
        yield NodeWarning(
            WarningCode.RECORDS_LAPSED,
            f"the admission of these hosts has ended with their admin: {list_some(lost)}",
            "join them with new tokens, or revoke them",
        )
    if late := [ended_token(*each) for each in members.void.values()]:
        yield NodeWarning(
            WarningCode.RECORDS_LAPSED,
            list_some(late, separator="; "),
            "give them new tokens if they are yours, or revoke them",
        )
    revocations = (each for each in members.lapsed if isinstance(each, Revoke))
    if back := [names.describe(each) for each in revocations if members.owner(each.key)]:
        yield NodeWarning(
            WarningCode.RECORDS_LAPSED,
            f"these revoked hosts are members again, by the root key: {list_some(back)}",
            "revoke them again; an admin with 'weft admin remove --revoke'",
        )


def _limits(roster: SignedRoster, own: PeerName) -> Iterator[NodeWarning]:
    for kind, what in RECORD_NAMES.items():
        if (used := SIGNED_MAX - roster.room(kind)) >= _LARGE * SIGNED_MAX:
            # Removing the admin helps only with admissions. The admin that takes over would have to
            # sign all the revocations again, and would then be just as close to the limit.
            shrink = f"; 'weft admin remove {own}' there drops the records of hosts that have left"
            yield NodeWarning(
                WarningCode.MEMBER_LIST_LARGE,
                f"this admin has signed {used} of the {SIGNED_MAX} {what} that one admin can sign",
                "appoint another admin with 'weft admin add', and use that"
                + (shrink if kind is Admit else ""),
                what,
            )


def _not_a_member(roster: SignedRoster, mesh: Mesh) -> NodeWarning:
    key = roster.key.public
    rejoin = "run 'weft invite' on an admin, and its command here"
    if key in roster.list.revocations:
        return NodeWarning(WarningCode.NOT_A_MEMBER, "this host is revoked", rejoin)
    if key in roster.list.left or key in roster.list.void:
        return NodeWarning(WarningCode.NOT_A_MEMBER, roster.refusal(mesh.options.name, key), rejoin)
    if roster.list.owner(key) is not None:
        return NodeWarning(WarningCode.NOT_A_MEMBER, roster.refusal(mesh.options.name, key))
    if roster.keyless is Keyless.PASSWORD and mesh.accepts_keyless:
        text = f"this host's key {fingerprint(key)} waits for approval"
        return NodeWarning(
            WarningCode.KEY_NOT_APPROVED, text, "run 'weft admin approve' on an admin"
        )
    text = f"this host's key {fingerprint(key)} is not in the member list"
    return NodeWarning(WarningCode.NOT_A_MEMBER, text, rejoin)


def not_a_member_warning(hosts: Collection[str]) -> NodeWarning:
    """Return the warning of a node that these hosts refuse because it has no member list."""
    return NodeWarning(
        WarningCode.NOT_A_MEMBER,
        f"this host is no member of the network of {list_some(sorted(hosts))}, which has host keys",
        "to join, run 'weft invite' on an admin, and its command here; if this host was the only "
        f"admin, first {LOST_ADMIN_REMEDY}",
    )
