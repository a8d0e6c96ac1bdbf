"""The list of all warnings of a node, for status, report, metrics and the web UI.

It collects the warnings of the node's subsystems, and adds those that need facts from
several subsystems.
"""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from weftnet.api.node_view import NodeView
from weftnet.base.ip import split_host_port
from weftnet.base.log import NICKNAMES
from weftnet.base.names import PeerName, format_peer
from weftnet.base.stderr import LOG_TASK
from weftnet.base.text import list_some
from weftnet.contract.advice import check_host, if_gone, removal
from weftnet.contract.ipc import ForwarderReport
from weftnet.contract.members import by_name
from weftnet.contract.status import LOSS_REMEDY
from weftnet.contract.warnings import NodeWarning, Severity, WarningCode
from weftnet.ipam.mapping import with_addresses
from weftnet.ipam.status import IpamStatus, IpamView

#: Maximum number of unreachable address owners that each get a warning of their own.
_OWNERS_MAX: Final = 3
#: Maximum number of hosts that :func:`peer_warnings` lists for one code.
_HOSTS_MAX: Final = 16
#: The fraction of the range below which the free addresses cause a warning.
_FREE_FRACTION_MIN: Final = 0.1
#: The number of ring entries (tokens) that causes a warning: a tenth of what a message can hold.
RING_LARGE: Final = 50_000
#: The number of recent periods of silence at which a link counts as flapping.
_FLAPS: Final = 3
_LOG_REMEDY: Final = "check the program that reads the log, or free some space on the log's disk"
#: Warnings that are hidden on a host that is not a member. Following their advice there would
#: remove healthy hosts, or create a second network.
_MISLEADING: Final = (
    WarningCode.OWNER_UNREACHABLE,
    WarningCode.PEER_UNREACHABLE,
    WarningCode.NO_PASSWORD,
)


def warnings(view: NodeView) -> list[NodeWarning]:
    """Return all warnings of the node, the most severe first."""
    found = [*view.mesh_warnings, *view.service_warnings]
    if view.clients:
        found = _without_clients(found, view)
    found = [_about_former_member(each, view) or each for each in found]
    found += _faulty_links(view)
    found += _failing_tasks(view)
    if view.ipam is not None:
        of_ipam = _ipam(view.ipam, view)
        found += (replace(each, text=with_addresses(view.plan, each.text)) for each in of_ipam)
    for part in (view.host, view.containers, view.names, view.policy):
        if part is not None:
            found += (_with_nicks(each, view) for each in part.warnings)
    if any(each.code is WarningCode.NOT_A_MEMBER for each in found):
        found = [each for each in found if each.code not in _MISLEADING]
    # Several files are on the same disk as the state file, and their writes fail together. Keep
    # only the first such warning.
    for repeated in [each for each in found if each.code is WarningCode.STATE_NOT_WRITABLE][1:]:
        found.remove(repeated)
    order = list(Severity)
    return sorted(map(view.remedies.adapt, found), key=lambda each: order.index(each.code.severity))


def peer_warnings(view: NodeView, found: Iterable[NodeWarning]) -> Iterator[dict[str, str]]:
    """Yield each host that an error or warning is about, with the code."""
    about: dict[WarningCode, set[str]] = {}
    for each in found:
        if each.about and each.severity is not Severity.INFO:
            about.setdefault(each.code, set()).update(each.about)
    known = _known_hosts(view) if about else {}
    for code, hosts in about.items():  # Sort the hosts, so that all nodes list the same ones.
        for name, nick in sorted({known.get(each, ("", each)) for each in hosts})[:_HOSTS_MAX]:
            yield {"Name": name, "NickName": nick, "Code": code}


def _known_hosts(view: NodeView) -> dict[str, tuple[str, str]]:
    """Return the name and nickname of each present and former peer.

    The keys are the peer's name, its last address with port, and its IP address if no other peer
    has the same.
    """
    remembered = view.membership.remembered
    nicks = [(name, NICKNAMES.of(name)) for name in remembered]
    nicks += ((str(one.peer), one.nick) for one in (view.ipam.status.shares if view.ipam else ()))
    nicks += (
        (one.name, one.current_nick) for one in (view.members.members if view.members else ())
    )
    nicks += ((one.name, one.nick) for one in view.membership.peers)
    ips = {name: split_host_port(addr)[0] for name, addr in remembered.items()}
    known = {name: (name, ips.get(name, name)) for name, _ in nicks}
    known |= {name: (name, nick) for name, nick in nicks if nick}
    users = Tally(ips.values())
    known |= {addr: known[name] for name, addr in remembered.items()}
    return known | {ip: known[name] for name, ip in ips.items() if users[ip] == 1}


def _without_clients(found: list[NodeWarning], view: NodeView) -> list[NodeWarning]:
    """Leave out the warnings about configured peers that are clients, and so may be off."""
    clients = set(map(str, view.clients))
    texts = {text for text, (name, _) in _known_hosts(view).items() if name in clients}
    return [
        each
        for each in found
        if not (each.code is WarningCode.PEER_UNREACHABLE and texts.issuperset(each.about))
    ]


def _about_former_member(warning: NodeWarning, view: NodeView) -> NodeWarning | None:
    """Reword the warning about a configured peer if the host at its address has been shut out."""
    if warning.code is not WarningCode.PEER_UNREACHABLE or not (view.members and warning.subject):
        return None
    name, _ = _known_hosts(view).get(warning.about[0], ("", ""))
    if (member := by_name(view.members.members).get(name)) is None or not member.role.is_former:
        return None
    remedy = (
        "to admit it again, run 'weft invite' on an admin; only if no node will run there again, "
        f"run 'weft forget {warning.subject}', which ends the dialling"
    )
    return replace(
        warning, text=f"peer {warning.subject}, {member}, is {member.role}", remedy=remedy
    )


def _with_nicks(warning: NodeWarning, view: NodeView) -> NodeWarning:
    """Return the warning with a nickname added to each bare peer name in its text."""
    text = warning.text
    for peer in view.membership.peers:
        if f"{peer.name}(" not in text:
            text = text.replace(peer.name, peer.label)
    return replace(warning, text=text)


def _faulty_links(view: NodeView) -> Iterator[NodeWarning]:
    every = () if view.report is None else (*view.report.forwarders, *view.report.paths)
    links = [each for each in every if PeerName(each.peer) not in view.clients]

    def peers(links: Iterable[ForwarderReport]) -> tuple[str, ...]:
        return tuple(each.peer.hex(":") for each in links)

    faulty = {format_peer(PeerName(each.peer), each.nick): each for each in links if each.flaps}
    if silent := sorted(name for name, each in faulty.items() if each.silent):
        yield NodeWarning(
            WarningCode.LINK_SILENT,
            f"these neighbours have stopped answering by UDP: {list_some(silent)}",
            "check those hosts, and firewalls on the way; 'weft ping --all' shows the effect",
            about=peers(each for each in faulty.values() if each.silent),
        )
    if lossy := sorted(
        format_peer(PeerName(each.peer), each.nick) + (f" ({each.loss:.0%})" if each.loss else "")
        for each in links
        if each.lossy
    ):
        yield NodeWarning(
            WarningCode.LINK_LOSSY,
            f"the links to these peers lose many packets: {list_some(lossy)}",
            LOSS_REMEDY,
            about=peers(each for each in links if each.lossy),
        )
    if flapping := sorted(name for name, each in faulty.items() if each.flaps >= _FLAPS):
        yield NodeWarning(
            WarningCode.LINK_FLAPPING,
            f"the links to these peers fall silent again and again: {list_some(flapping)}",
            "look for packet loss with 'weft ping -c 100 PEER', and for overload of those hosts",
            about=peers(faulty[name] for name in flapping),
        )


def _failing_tasks(view: NodeView) -> Iterator[NodeWarning]:
    for task, error in view.failing_tasks.items():
        text = f"the node cannot {task}: {error}"
        remedy = _LOG_REMEDY if task == LOG_TASK else "remove that cause; the node keeps trying"
        yield NodeWarning(WarningCode.TASK_FAILING, text, remedy, task)


def _ipam(view: IpamView, node: NodeView) -> Iterator[NodeWarning]:
    yield from (NodeWarning(WarningCode.RING_REJECTED, text) for text in view.status.refusals)
    yield from (NodeWarning(WarningCode.ADDRESS_CONFLICT, text) for text in view.status.conflicts)
    yield from node.remedies.blocked_allocations(view.status)
    yield from _unreachable_owners(view.status, node)
    yield from _low(view.status)
    if (tokens := len(view.status.entries)) >= RING_LARGE:
        text = f"the IPAM ring has {tokens} tokens, and never shrinks"
        remedy = "plan a move to a new network with a larger range"
        yield NodeWarning(WarningCode.RING_LARGE, text, remedy)


def _unreachable_owners(known: IpamStatus, node: NodeView) -> Iterator[NodeWarning]:
    members, port = node.members, node.port
    lost = [each for each in known.shares if not (each.reachable or each.peer in node.clients)]
    listed = by_name(members.members if members else ())
    for share in lost[:_OWNERS_MAX]:
        # The ring is stored without nicknames. After a pod restarts, only the member list (on
        # Kubernetes, the Nodes) still has the nickname of an unreachable peer.
        member = listed.get(name := str(share.peer))
        nick = share.nick or (member.current_nick if member else "")
        state, first = "unreachable", check_host(port)
        if member and member.role.is_former:
            state, first = member.role, "check that no container still runs on that host"
        yield NodeWarning(
            WarningCode.OWNER_UNREACHABLE,
            f"{format_peer(share.peer, nick)} is {state}; its {share.ip_count} addresses "
            "cannot be allocated",
            f"{first}; {if_gone(removal(name, members))}",
            str(share.peer),
            about=(name,),
        )
    if len(lost) > _OWNERS_MAX:
        yield NodeWarning(
            WarningCode.OWNER_UNREACHABLE,
            f"{len(lost) - _OWNERS_MAX} more owners of addresses are unreachable",
            "see 'weft status ipam'",
            about=tuple(str(share.peer) for share in lost[_OWNERS_MAX:]),
        )


def _low(known: IpamStatus) -> Iterator[NodeWarning]:
    if not known.entries:
        return
    reachable = {share.peer for share in known.shares if share.reachable}
    entries = sorted(known.entries, key=lambda entry: entry.token)
    # the first and the last address of the range are never allocated
    reserved = sum(entry.peer in reachable for entry in (entries[0], entries[-1]))
    free = max(0, sum(entry.free for entry in entries if entry.peer in reachable) - reserved)
    if free < _FREE_FRACTION_MIN * known.range_num_ips:
        yield NodeWarning(
            WarningCode.ADDRESSES_LOW,
            f"{free} of {known.range_num_ips} addresses of {known.range} can still be allocated",
            "detach unused containers ('weft ps' lists them), and bring back unreachable hosts",
        )
