"""The state of a node at one moment, gathered by the daemon for the API to render.

:class:`Membership` has the same form for a node in the mesh and for one with a peers file.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.names import PeerName
from weftnet.base.node_container import in_local_terms
from weftnet.containers.attachments import AttachmentsView
from weftnet.contract.docker import DriverView
from weftnet.contract.ipc import (
    PathMtuChanged,
    RouterReady,
    RouterReport,
    Snapshot,
)
from weftnet.contract.members import MembersView
from weftnet.contract.networks import NamedNetwork, NetworkEndpoint
from weftnet.contract.status import ConnectionRecord, PeerRecord, Restart
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.service import HostView
from weftnet.ipam.status import AllocatorState, IpamStatus, IpamView
from weftnet.nameserver.status import NamesView
from weftnet.policy.status import PolicyView


class FloodsView(msgspec.Struct, frozen=True):
    """What this node floods; each reason is "" where it does not apply.

    ``flooded`` says why every frame for a group is flooded, ``multicast_flooded`` why multicast is.
    ``groups`` is the number of groups that peers send here, or None for all, for the reason
    ``listens_to_all``.
    """

    flooded: str = ""
    multicast_flooded: str = ""
    groups: int | None = None
    listens_to_all: str = ""

    @property
    def summary(self) -> str:
        """The line for status; "" while everything is flooded, as in any small network."""
        if self.flooded:
            return ""
        but = f", except multicast ({self.multicast_flooded})" if self.multicast_flooded else ""
        groups = f"all ({self.listens_to_all})" if self.groups is None else self.groups
        return f"limited{but}; groups with listeners here: {groups}"


class Membership(msgspec.Struct, frozen=True):
    """The peers of the network and the connections of this node.

    ``protocol`` holds the lowest and highest version spoken, None with a peers file. ``targets``
    are the user's peers as given. ``terminations`` counts connections that ended. ``remembered``
    are the addresses at which peers were reached, also those that are unreachable now.
    ``refused`` counts the connections from addresses that may not join. ``is_thin``: the node
    connects only to a few peers. ``connections`` lack the router's measurements.
    """

    protocol: tuple[int, int] | None
    encryption: bool
    discovery: bool
    targets: tuple[str, ...]
    peers: tuple[PeerRecord, ...]
    connections: tuple[ConnectionRecord, ...]
    trusted_subnets: tuple[str, ...] = ()
    terminations: int = 0
    warnings: tuple[NodeWarning, ...] = ()
    remembered: Mapping[PeerName, str] = msgspec.field(default_factory=dict)
    refused: int = 0
    is_thin: bool = False
    #: The neighbours that are Weave Net routers with its fast datapath, and their nicknames.
    weave_fast: Mapping[PeerName, str] = msgspec.field(default_factory=dict)
    #: What the other peers run, in words, as far as that is known.
    releases: Mapping[PeerName, str] = msgspec.field(default_factory=dict)
    #: The number of mesh messages that were ignored because they were unknown or malformed.
    messages_ignored: int = 0
    #: The number of gossip unicasts that were dropped because this node had no route for them.
    unicasts_lost: int = 0


class KnownNetworks(msgspec.Struct, frozen=True):
    """The networks of all hosts, without the default one, and each host's endpoints."""

    named: Sequence[NamedNetwork]
    endpoints: Mapping[PeerName, Sequence[NetworkEndpoint]]

    def counts(self) -> dict[str, int]:
        """Count the networks, with the default one, and the containers of all hosts."""
        containers = (len({one.container for one in each}) for each in self.endpoints.values())
        return {"Networks": len(self.named) + 1, "Containers": sum(containers)}


class Remedies(msgspec.Struct, frozen=True):
    """The advice in warnings, for a node that is configured by its command line."""

    def adapt(self, warning: NodeWarning) -> NodeWarning:
        """Return a warning with a remedy that this node's operator can follow."""
        return msgspec.structs.replace(warning, remedy=in_local_terms(warning.remedy))

    def blocked_allocations(self, status: IpamStatus) -> Iterator[NodeWarning]:
        """Yield a warning for each reason why containers get no address."""
        return (NodeWarning(WarningCode.ALLOCATION_BLOCKED, text) for text in status.stuck)

    def set_mtu(self, mtu: int) -> str:
        """Return how to set the MTU."""
        return f"add the option --mtu {mtu}"


class SubsystemViews(NamedTuple):
    """The fields of :class:`NodeView` that come from subsystems; None for an absent subsystem."""

    plan: AddressPlan = IPV4_ONLY
    members: MembersView | None = None
    ipam: IpamView | None = None
    networks: KnownNetworks | None = None
    host: HostView | None = None
    containers: AttachmentsView | None = None
    docker: DriverView | None = None
    names: NamesView | None = None
    floods: FloodsView | None = None
    policy: PolicyView | None = None


class NodeView(msgspec.Struct, frozen=True):
    """The state of a node at one moment.

    ``ready`` and ``router_pid`` are None without a (ready) router; ``report`` is None when the
    router did not respond. ``now_s`` is wall-clock time, seconds since 1970. ``ipam`` is None when
    addresses are not allocated, ``host`` is None with a peers file, ``containers`` is None where no
    container can be attached, ``names`` if DNS is disabled, and ``policy`` if the node
    enforces no network policy.
    """

    version: str
    port: int
    control_pid: int
    router_pid: int | None
    membership: Membership
    snapshot: Snapshot
    ready: RouterReady | None
    path_mtus: dict[bytes, PathMtuChanged]
    report: RouterReport | None
    now_s: float
    ipam: IpamView | None = None
    host: HostView | None = None
    containers: AttachmentsView | None = None
    names: NamesView | None = None
    policy: PolicyView | None = None
    floods: FloodsView | None = None
    docker: DriverView | None = None
    #: None where the node has no networks by name.
    networks: KnownNetworks | None = None
    #: None without host keys.
    members: MembersView | None = None
    plan: AddressPlan = IPV4_ONLY
    remedies: Remedies = Remedies()
    #: The warnings of the HTTP servers, about the file of settings, and about restarts.
    service_warnings: tuple[NodeWarning, ...] = ()
    #: The last error of each background task that has no warning of its own, by the task's name.
    failing_tasks: dict[str, str] = {}
    #: The unplanned restarts of the last day, oldest first.
    restarts: tuple[Restart, ...] = ()

    @property
    def is_ready(self) -> bool:
        """True when the router forwards and no request waits for the ring to be initialised.

        A request that waits while the peers still vote may wait forever. A request that waits for
        space later depends on other peers, which is no fault of this node.
        """
        if self.ready is None:
            return False
        if self.ipam is None or self.ipam.status.state is not AllocatorState.ELECTING:
            return True
        return not (self.ipam.status.pending_allocates or self.ipam.status.pending_claims)


#: Returns the present state, with at most so many MAC addresses. Never fails: the view may lack a
#: router.
Observe = Callable[[int], Awaitable[NodeView]]
