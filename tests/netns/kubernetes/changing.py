"""Harness for a cluster that changes at random, with an oracle for network policy.

The oracle gives the verdicts of a node that learns of every pod immediately.
"""

from __future__ import annotations

import errno
import itertools
import json
import random
import select
import socket
import struct
import time
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, POLICIES
from tests.cni.calls.runtime import Pod as Sandbox
from tests.netns.kube import Cluster
from tests.policy.chance import POD_RANGES, SPACES, Chance
from weftnet.cni.codes import CniCode
from weftnet.lab.host import Host
from weftnet.linux.netns import Netns
from weftnet.policy.rules.cluster_policy import read_cluster_policy
from weftnet.policy.rules.evaluator import Connection, End, Rules, decide
from weftnet.policy.rules.model import TCP, Pod
from weftnet.policy.rules.network_policy import read_network_policy
from weftnet.policy.rules.objects import read_namespace, read_pod

PORTS = (80, 81)
_PODS_MAX = 7
_READERS = {
    POLICIES: read_network_policy,
    CLUSTER_POLICIES: read_cluster_policy,
    NAMESPACES: read_namespace,
    PODS: lambda raw: read_pod(raw).pod,
}


@dataclass(frozen=True)
class ProbedContainer:
    """A pod, or without a ``key`` another container; without a ``sandbox`` too, the host itself.

    ``born`` is a version of the API.
    """

    key: str
    host: Host
    born: int = 0
    address: str = ""
    sandbox: Sandbox | None = None
    #: The pod that had the address before.
    former: str = ""
    #: False if its runtime passes no UID, as cri-dockerd.
    has_uid: bool = True

    def __repr__(self) -> str:
        return f"{self.key or 'no pod'}@{self.host.name}({self.address})"


class ConnectionProbe(NamedTuple):
    source: ProbedContainer
    target: ProbedContainer
    port: int


class Changing:
    """Pods, labels, policies and addresses; ``held`` closes what they open."""

    def __init__(self, cluster: Cluster, rng: random.Random, held: ExitStack) -> None:
        self._cluster, self._rng, self._held = cluster, rng, held
        self._api = cluster.api.collections
        self._chance = Chance(rng)
        self._numbers = itertools.count()
        self.running: list[ProbedContainer] = []
        #: The hosts, with the addresses of their bridges.
        self._hosts: list[ProbedContainer] = []
        #: The pods whose start was refused.
        self.waiting: list[ProbedContainer] = []
        #: The containers of a host that is down.
        self._ended: list[ProbedContainer] = []
        #: The content of the API after each change, by collection.
        self.versions: list[dict[str, dict[str, Any]]] = []
        self.log: list[str] = []
        for name in SPACES:
            self._label_namespace(name)

    # --- changes ---------------------------------------------------------------------------------

    def populate(self) -> None:
        """Start pods under some policies, and a container that is no pod on each host."""
        for host in self._cluster.lab.hosts:
            bridge = self._cluster.api.annotation(host.name, "weft/bridge-addresses")
            self._hosts.append(ProbedContainer("", host, address=bridge))
            self._start(ProbedContainer("", host))
            self.protected_pod(host)
            self._start(self._create(host))
        self._add_policy()

    def change(self) -> None:
        """Change something."""
        pod = self._rng.choice([each for each in self.running if each.key])
        if self._rng.random() < 2 / 3:
            self.change_object(pod)
        else:
            self._rng.choice((self._new_sandbox, self._reuse_address))(pod)

    def change_object(self, pod: ProbedContainer) -> None:
        """Change a policy, or the labels of a namespace or of this pod."""
        self._rng.choice(
            (
                self._add_policy,
                self._delete_policy,
                lambda: self._label_namespace(self._rng.choice(SPACES)),
                lambda: self._edit(pod.key, metadata={"labels": self._labels()}),
            )
        )()

    def restored(self) -> None:
        """Take note of a restore of etcd, and stop the pods that it has lost, as a kubelet does."""
        self._record("restored")
        for each in [one for one in self.running if one.key]:
            if each.key not in self._api[PODS].objects:
                self._stop(each)

    def power_off(self, host: Host) -> None:
        """End the containers of a host, and give some of its pods new policies meanwhile."""
        for each in [one for one in self.running if one.host is host]:
            self.running.remove(each)
            self._ended.append(each)
            each.sandbox.run("ip", "link", "delete", "eth0")
        for pod in [one for one in self._ended if one.key][:2]:
            self._isolate(pod.key.partition("/")[0], name := f"n{next(self._numbers)}")
            self._edit(pod.key, metadata={"labels": self._labels() | {"policy": name}})
            self.change_object(pod)

    def boot(self) -> None:
        """Start the ended containers again, which the present policies have to hold for."""
        ended, self._ended = self._ended, []
        for each in ended:
            self._cluster.call(each.host, "DEL", each.sandbox).assert_empty()
        for each in reversed(ended):
            self._start(replace(each, born=len(self.versions) - 1, former=""))

    def add_ghosts(self) -> list[str]:
        """Add dead Nodes with the hosts' addresses, whose bridges had those of containers."""
        api, names = self._cluster.api, []
        for number, each in enumerate(self._rng.sample(self.running, 3)):
            names.append(name := f"{self._rng.choice('az')}-ghost-{next(self._numbers)}")
            api.add_node(name, self._rng.choice(self._hosts).host.address)
            shown = {"weft/peer": f"ce:ff:00:00:00:0{number}", "weft/has-ring": "true"}
            api.annotate(name, shown | {"weft/bridge-addresses": each.address})
            self.log.append(f"{name} shows the address of {each}")
        return names

    def protected_pod(self, host: Host | None = None, *, admits_hosts: bool = False) -> None:
        """Apply a policy and then start its pod, as a pipeline does."""
        if len(pods := [each for each in self.running if each.key]) >= _PODS_MAX:
            self._stop(pods[0])
            self._remove(PODS, pods[0].key)
        name, space = f"n{next(self._numbers)}", self._rng.choice(SPACES)
        self._isolate(space, name, admits_hosts=admits_hosts)
        self._start(self._create(host or self._rng.choice(self._cluster.lab.hosts), space, name))

    def _isolate(self, space: str, name: str, *, admits_hosts: bool = False) -> None:
        """Apply a policy for the pods with the label ``policy=name``."""
        every, some = {"namespaceSelector": {}}, {"podSelector": {"matchLabels": {"app": "a"}}}
        hosts = [{"ipBlock": {"cidr": f"{each.host.address}/32"}} for each in self._hosts]
        peers = hosts if admits_hosts else [self._rng.choice((every, some, every | some))]
        spec = {
            "podSelector": {"matchLabels": {"policy": name}},
            "ingress": [{"from": peers}],
            **self._rng.choice(({}, {"egress": [{"ports": [{"port": "web"}]}]})),
        }
        self._put(POLICIES, {"metadata": {"name": name, "namespace": space}, "spec": spec})

    def retry(self) -> None:
        """Repeat the refused starts, as the kubelet does."""
        waiting, self.waiting = self.waiting, []
        for each in waiting:
            self._start(each)

    def _add_policy(self) -> None:
        meta = {"name": f"n{next(self._numbers)}"}
        if self._rng.random() < 0.6:
            meta["namespace"] = self._rng.choice(SPACES)
            self._put(POLICIES, {"metadata": meta, "spec": self._chance.network_spec()})
        else:
            self._put(CLUSTER_POLICIES, {"metadata": meta, "spec": self._chance.cluster_spec()})

    def _delete_policy(self) -> None:
        kinds = (POLICIES, CLUSTER_POLICIES)
        if found := [(path, key) for path in kinds for key in self._api[path].objects]:
            self._remove(*self._rng.choice(found))

    def _label_namespace(self, name: str) -> None:
        labels = {"team": self._rng.choice("ab")}
        self._put(NAMESPACES, {"metadata": {"name": name, "labels": labels}})

    def _labels(self) -> dict[str, str]:
        return {key: self._rng.choice("ab") for key in ("app", "tier")}

    def _new_sandbox(self, pod: ProbedContainer) -> None:
        self._stop(pod)
        assert self._start(pod) or not pod.has_uid, f"the node knows {pod}, and has refused it"

    def _reuse_address(self, pod: ProbedContainer) -> None:
        """Give a pod's address to a new one, while the API goes on showing it for the old one."""
        self._stop(pod)
        self._start(replace(self._create(pod.host), former=pod.key), f";IP={pod.address}")

    def _create(self, host: Host, space: str = "", policy: str = "") -> ProbedContainer:
        name, space = f"p{next(self._numbers)}", space or self._rng.choice(SPACES)
        labels = self._labels() | ({"policy": policy} if policy else {})
        ports = [
            {"name": self._rng.choice(("web", "dns")), "containerPort": self._rng.choice(PORTS)}
        ]
        meta = {"name": name, "namespace": space, "uid": f"uid-{name}", "labels": labels}
        spec = {"nodeName": host.name, "containers": [{"ports": ports}]}
        self._put(PODS, {"metadata": meta, "spec": spec})
        return ProbedContainer(
            f"{space}/{name}", host, len(self.versions) - 1, has_uid=self._rng.random() < 0.7
        )

    def _start(self, each: ProbedContainer, more: str = "") -> bool:
        sandbox = Sandbox(f"s{next(self._numbers)}")
        self._held.callback(sandbox.close)
        space, _, name = each.key.partition("/")
        args = f"K8S_POD_NAMESPACE={space};K8S_POD_NAME={name}{more}"
        args += f";K8S_POD_UID=uid-{name}" if each.has_uid else ""
        outcome = self._cluster.call(each.host, "ADD", sandbox, args=args if each.key else "")
        if outcome.status:
            assert outcome.code == CniCode.TRY_AGAIN, outcome.error
            self.log.append(f"refused {each}")
            self.waiting.append(each)
            return False
        address = outcome.result["ips"][0]["address"].partition("/")[0]
        self.running.append(replace(each, address=address, sandbox=sandbox))
        self.log.append(f"started {self.running[-1]}")
        for port in PORTS:
            server = self._held.enter_context(_sockets(self.running[-1], 1)[0])
            server.bind(("", port))
            server.listen(4096)
        if each.key and self._rng.random() < 0.7:
            self._edit(each.key, status={"podIP": address})
        return True

    def _stop(self, each: ProbedContainer) -> None:
        self.log.append(f"stopped {each}")
        self.running.remove(each)
        self._cluster.call(each.host, "DEL", each.sandbox).assert_empty()

    def _edit(self, key: str, **parts: dict[str, Any]) -> None:
        shape = self._api[PODS].objects[key]
        self._put(PODS, shape | {name: shape.get(name, {}) | part for name, part in parts.items()})

    def _put(self, path: str, shape: dict[str, Any]) -> None:
        self._api[path].put(shape)
        self._record(f"put {json.dumps(shape)}")

    def _remove(self, path: str, key: str) -> None:
        self._api[path].remove(key)
        self._record(f"removed {key}")

    def _record(self, text: str) -> None:
        self.log.append(f"{len(self.versions)}: {text}")
        self.versions.append(
            {
                path: {key: read(json.dumps(one).encode()) for key, one in objects.items()}
                for path, read in _READERS.items()
                for objects in [self._api[path].objects]
            }
        )

    # --- verdicts --------------------------------------------------------------------------------

    def probe(self, wait_s: float = 0.5) -> dict[ConnectionProbe, bool]:
        """Send a SYN from each container and host to the containers' ports; return which pass."""
        pending: dict[socket.socket, ConnectionProbe] = {}
        with ExitStack() as held:
            up = [one for one in self._hosts if all(one.host is not at.host for at in self._ended)]
            for source in (*self.running, *up):
                others = [each for each in self.running if each is not source]
                if source.sandbox is None:
                    others = [each for each in others if each.host is not source.host]
                probes = [ConnectionProbe(source, each, port) for each in others for port in PORTS]
                for each, probe in zip(_sockets(source, len(probes)), probes, strict=True):
                    held.enter_context(each).setblocking(False)
                    each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    assert each.connect_ex((probe.target.address, probe.port)) == errno.EINPROGRESS
                    pending[each] = probe
            time.sleep(wait_s)
            poll = select.poll()
            for each in pending:
                poll.register(each, select.POLLOUT)
            done = {fd for fd, events in poll.poll(0) if events == select.POLLOUT}
            return {probe: each.fileno() in done for each, probe in pending.items()}

    def may_pass(self, probe: ConnectionProbe, since: int, *, as_former: bool = False) -> bool:
        """Return whether both ends allow a probe, by what they may know.

        Each collection may be as old as the version ``since``. But the policies, and the labels of
        a pod's own namespace, are not older than that pod. With ``as_former``, the other end may be
        taken for its address's former pod.
        """
        return all(
            not own.key or self._allows(probe, own, other, since, as_former)
            for own, other in (probe[:2], probe[1::-1])
        )

    def _allows(
        self,
        probe: ConnectionProbe,
        own: ProbedContainer,
        other: ProbedContainer,
        since: int,
        as_former: bool,
    ) -> bool:
        def states(path: str, first: int = max(since, own.born)) -> list[dict[str, Any]]:
            found = (each[path] for each in self.versions[first:])
            return [each for each, _ in itertools.groupby(found)]

        def pods(*keys: str) -> list[Pod | None]:
            found = (each[key] for each in states(PODS, since) for key in keys if key in each)
            return [each for each, _ in itertools.groupby(found)] or [None]

        space = own.key.partition("/")[0]
        aliases = {each.address: each.host.address for each in self._hosts}
        recent = [each[space] for each in states(NAMESPACES)]
        for network, admin, namespaces, pod, peer in itertools.product(
            *map(states, (POLICIES, CLUSTER_POLICIES)),
            [each for each in states(NAMESPACES, since) if each[space] in recent],
            pods(own.key),
            pods(other.key, *([other.former] if as_former else ())),
        ):
            rules = Rules.of([*network.values(), *admin.values()], namespaces)
            rules = Rules(rules.policies, namespaces, aliases, pod_ranges=POD_RANGES)
            ends = End(own.address, pod), End(other.address, peer)
            if own is probe.source:
                verdict = decide(rules, Connection(*ends, TCP, probe.port)).egress
            else:
                verdict = decide(rules, Connection(*ends[::-1], TCP, probe.port)).ingress
            if verdict.allowed:
                return True
        return False


def _sockets(where: ProbedContainer, count: int) -> list[socket.socket]:
    path = where.host.namespace.net_path if where.sandbox is None else where.sandbox.netns
    with Netns.open(path) as netns:
        return netns.run(lambda: [socket.socket() for _ in range(count)])
