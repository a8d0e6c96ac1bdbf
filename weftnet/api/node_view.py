"""A snapshot of a node's state, which control gathers for the report, ping and the doctor."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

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
from weftnet.contract.report import Router
from weftnet.contract.status import Restart
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.firewall.drops import Drops
from weftnet.host.service import HostView
from weftnet.ipam.status import AllocatorState, IpamStatus, IpamView
from weftnet.nameserver.status import NamesView
from weftnet.policy.status import PolicyView


class KnownNetworks(msgspec.Struct, frozen=True):
    """The networks of all hosts, without the default one, and each host's endpoints."""

    named: Sequence[NamedNetwork]
    endpoints: Mapping[PeerName, Sequence[NetworkEndpoint]]

    def counts(self) -> dict[str, int]:
        """Count the networks, including the default network, and the containers of all hosts."""
        containers = (
            len({endpoint.container for endpoint in of_host}) for of_host in self.endpoints.values()
        )
        return {"Networks": len(self.named) + 1, "Containers": sum(containers)}


class Remedies(msgspec.Struct, frozen=True):
    """The advice that warnings give. This class is for a node configured on the command line."""

    def adapt(self, warning: NodeWarning) -> NodeWarning:
        """Return a warning with a remedy that this node's operator can follow."""
        return msgspec.structs.replace(warning, remedy=in_local_terms(warning.remedy))

    def blocked_allocations(self, status: IpamStatus) -> Iterator[NodeWarning]:
        """Yield a warning for each reason why containers get no address."""
        return (NodeWarning(WarningCode.ALLOCATION_BLOCKED, text) for text in status.stuck)

    def set_mtu(self, mtu: int) -> str:
        """Return the advice on how to set the MTU to ``mtu``."""
        return f"add the option --mtu {mtu}"


class NodeView(msgspec.Struct, frozen=True):
    """The state of a node at one moment.

    ``now_s`` is the wall-clock time, in seconds since 1970. These fields can be None:

    * ``router_pid`` if no router runs, and ``ready`` if no router is ready;
    * ``report`` if the router did not respond;
    * ``ipam`` if the node allocates no addresses;
    * ``containers`` if the node cannot attach containers;
    * ``names`` if DNS is disabled;
    * ``policy`` if the node enforces no network policy.
    """

    version: str
    port: int
    control_pid: int
    router_pid: int | None
    #: The report's ``Router``, as far as the mesh knows it.
    membership: Router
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
    drops: Drops = msgspec.field(default_factory=Drops)
    limits_floods: bool = False
    docker: DriverView | None = None
    #: None if the node has no networks by name.
    networks: KnownNetworks | None = None
    #: The hosts whose absence is no fault; see :mod:`weftnet.networks.core`.
    clients: frozenset[PeerName] = frozenset()
    #: None without host keys.
    members: MembersView | None = None
    plan: AddressPlan = IPV4_ONLY
    remedies: Remedies = Remedies()
    #: The warnings about peers, members, the cluster and the state file.
    mesh_warnings: tuple[NodeWarning, ...] = ()
    #: The warnings about the HTTP servers, the settings file and restarts.
    service_warnings: tuple[NodeWarning, ...] = ()
    #: The last error of each background task that has no warning of its own, by the task's name.
    failing_tasks: dict[str, str] = {}
    #: The unplanned restarts of the last day, oldest first.
    restarts: tuple[Restart, ...] = ()

    @property
    def is_ready(self) -> bool:
        """True when the router forwards and no request for an address waits for the first ring.

        The ring is the table of which peer owns which addresses, and the peers create it by a vote.
        A request that waits during that vote may wait forever, so the node is not ready. A later
        request that waits for free addresses depends on other peers, and does not count against
        this node.
        """
        if self.ready is None:
            return False
        if self.ipam is None or self.ipam.status.state is not AllocatorState.ELECTING:
            return True
        return not (self.ipam.status.pending_allocates or self.ipam.status.pending_claims)


#: A function that returns the node's current state. Its argument is the maximum number of MAC
#: addresses to include. It never fails: if the router is down, the view lacks the router's fields.
Observe = Callable[[int], Awaitable[NodeView]]
