"""A benchmark of the guide "Run a service": failed requests, and how soon names drop a replica.

docs/benchmarks/method.md describes the method.
"""

from __future__ import annotations

import json
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import dns.exception
import dns.message
import dns.query

from bench.figures import Figures, Rounds, at_most
from bench.system.load import add_round
from tests.systemd import service
from tests.systemd.docker import COMPOSE, REDIS_IMAGE, Hosts, docker_hosts, inspect, on_both
from tests.systemd.machine import Machine
from tests.waiting import until_sync
from weftnet.base.errors import WeftError
from weftnet.linux.netns import Netns

ROUNDS: Final = 3
#: The operations that no request should notice.
OPERATIONS: Final = ("update", "reboot", "set", "move")
_REPLICA: Final = "shop-app-1"
_NAME: Final = "shop-app"
_RESOLVER: Final = "127.0.0.11"
_QUERY_INTERVAL_S: Final = 0.02
_QUERY_TIMEOUT_S: Final = 0.2
#: An address counts as withdrawn once it has been missing from so many responses in a row.
_RESPONSES_WITHOUT: Final = 25
#: nginx has noticed the last change of a name by then.
_SETTLE_S: Final = 3


def run(rounds: int = ROUNDS) -> Figures:
    """Boot two Docker hosts with the package, start the guide's service, and disturb it.

    Raises:
        WeftError: the hosts cannot boot, a command fails, or a name does not change.
    """
    programs = ("debootstrap", "systemd-nspawn", str(COMPOSE), str(service.NGINX))
    if lacking := [name for name in programs if not shutil.which(name)]:
        raise WeftError(f"{', '.join(lacking)} not found; run tools/setup.sh bench")
    try:
        with tempfile.TemporaryDirectory() as directory, docker_hosts(Path(directory)) as hosts:
            return _measure_rounds(hosts, rounds)
    except AssertionError as err:  # as the hosts of the tests report a failure
        raise WeftError(str(err)) from err


def _measure_rounds(hosts: Hosts, rounds: int) -> Figures:
    first, second = hosts
    first.run("weft", "launch", "--detach")
    second.shell(first.run("weft", "invite"))
    on_both(hosts, lambda host: host.shell(REDIS_IMAGE))
    requests: dict[str, list[service.Requests]] = {name: [] for name in OPERATIONS}
    withdrawn_ms: Rounds = {}
    for number in range(rounds):
        service.start(hosts)
        for name, lose in (
            ("unhealthy", _fail_health_check),
            ("stop", _stop),
            ("dead", _cut_power),
        ):
            _until_both_serve(hosts)
            time.sleep(_SETTLE_S)
            with service.requesting(first) as sent:
                add_round(withdrawn_ms, {name: lose(hosts)})
            requests.setdefault(name, []).append(sent)
        operations: dict[str, Callable[[], object]] = {
            "update": partial(service.follow, hosts, "Update"),
            "reboot": partial(_reboot, hosts),
            "set": partial(first.run, "weft", "set", f"--metrics-addr=127.0.0.1:{7000 + number}"),
            "move": partial(service.follow, hosts, "Move a replica"),
        }
        for name, operation in operations.items():
            _until_both_serve(hosts)
            time.sleep(_SETTLE_S)
            with service.requesting(first) as sent:
                operation()
            requests[name].append(sent)
        on_both(hosts, service.remove)
    return evaluate(requests, withdrawn_ms)


def evaluate(requests: dict[str, list[service.Requests]], withdrawn_ms: Rounds) -> Figures:
    """Return the figures of each operation's requests, and of each way to lose a replica."""
    figures = Figures()
    failed = {name: [len(each.failures) for each in requests[name]] for name in OPERATIONS}
    by_round = [sum(each) for each in zip(*failed.values(), strict=True)]
    text = "failed requests in an update, a move, a reboot and weft set, in all rounds"
    figures.put("service_failed_requests", sum(by_round), text, at_most(0), "0", rounds=by_round)
    durations_s = [
        one for name in OPERATIONS for each in requests[name] for one in each.durations_s
    ]
    figures.put("service_requests", len(durations_s), "requests sent meanwhile", form="0")
    figures.put("service_slowest_ms", max(durations_s) * 1e3, "the slowest of them", form="0 ms")
    for name, counts in failed.items():
        figures.put(f"service_{name}_failed_requests", sum(counts), rounds=counts)
    figures.details.update({name: [one.failures for one in requests[name]] for name in requests})

    worse = list(map(max, withdrawn_ms["unhealthy"], withdrawn_ms["stop"], strict=True))
    text = "from unhealthy or the stop signal until no host hands the address out, the worse"
    figures.median("name_withdrawn_ms", worse, text, at_most(500), "0 ms")
    for name in ("unhealthy", "stop"):
        figures.median(f"name_withdrawn_{name}_ms", withdrawn_ms[name])
    text = "the same after a power cut of the replica's host"
    figures.median("dead_host_name_ms", withdrawn_ms["dead"], text, at_most(4000), "0 ms")
    lost = [len(each.failures) for each in requests["dead"]]
    figures.median("dead_host_failed_requests", lost, "failed requests in a power cut", form="0")
    return figures


def _reboot(hosts: Hosts) -> None:
    hosts[1].reboot()
    _until_both_serve(hosts)


def _fail_health_check(hosts: Hosts) -> float:
    """Take the second replica's page away; return the ms from "unhealthy" to its withdrawal."""
    host = hosts[1]
    since_s = time.time()
    with _watching(hosts, _address(host)) as watches:
        host.run("docker", "exec", _REPLICA, "mv", "/tmp/index.html", "/tmp/away")
    delay_ms = _delay_ms(watches, _event_s(host, "health_status: unhealthy", since_s))
    host.run("docker", "exec", _REPLICA, "mv", "/tmp/away", "/tmp/index.html")
    return delay_ms


def _stop(hosts: Hosts) -> float:
    """Stop the second replica; return the ms from the stop signal to its withdrawal."""
    host = hosts[1]
    # The stopped init does not pass the signal on. So the replica serves until Docker kills it,
    # and its end cannot be what withdraws the address.
    host.run("docker", "kill", "--signal=STOP", _REPLICA)
    since_s = time.time()
    with _watching(hosts, _address(host)) as watches:
        host.run("docker", "stop", "-t", "3", _REPLICA)
    delay_ms = _delay_ms(watches, _event_s(host, "kill", since_s))
    host.run("docker", "start", _REPLICA)
    return delay_ms


def _cut_power(hosts: Hosts) -> float:
    """Cut the second host's power; return the ms until the first withdraws its replica."""
    first, second = hosts
    with _watching((first,), _address(second)) as watches:
        # Without its cable, the host cannot close its connections when its processes are killed.
        cut_s = time.time()
        second.unplug()
        second.power_off(patience_s=0)
    second.boot()
    return _delay_ms(watches, cut_s)


def _event_s(host: Machine, action: str, since_s: float) -> float:
    """Return the time of Docker's first such event of the replica."""
    period = (f"--since={since_s:.3f}", f"--until={time.time():.3f}")
    lines = host.run("docker", "events", *period, f"-fcontainer={_REPLICA}", "--format={{json .}}")
    for event in map(json.loads, lines.splitlines()):
        if event["Action"] == action:
            return float(event["timeNano"] / 1e9)
    raise WeftError(f"the address was withdrawn without Docker's event {action!r}")


def _address(host: Machine) -> str:
    return inspect(host, _REPLICA, ".NetworkSettings.Networks.proxy.IPAddress")


def _until_both_serve(hosts: Hosts) -> None:
    """Wait until both replicas are healthy, and the proxy's host hands out both addresses."""
    for host in hosts:
        until_sync(
            lambda host=host: inspect(host, _REPLICA, ".State.Health.Status") == "healthy",  # type: ignore[misc]
            f"a healthy replica on {host.name}",
        )
    both = {_address(host) for host in hosts}
    with _namespace(hosts[0], "edge-nginx-1") as netns:
        until_sync(lambda: netns.run(_resolve) == both, f"{_NAME} at {both}")


def _namespace(host: Machine, container: str) -> Netns:
    return Netns.open(str(host.path(f"/proc/{inspect(host, container, '.State.Pid')}/ns/net")))


def _resolve() -> set[str]:
    """Return the addresses of the replicas' name; none if there is no response."""
    try:
        response = dns.query.udp(dns.message.make_query(_NAME, "A"), _RESOLVER, _QUERY_TIMEOUT_S)
    except dns.exception.Timeout:
        return set()
    return {str(record) for records in response.answer for record in records}


@dataclass(slots=True)
class _Watch:
    """The responses that one host gives for the replicas' name."""

    address: str
    was_seen: bool = False
    #: The times of the responses since the last one that had the address.
    without_s: list[float] = field(default_factory=list)

    def repeat(self, stop: threading.Event) -> None:
        while not stop.wait(_QUERY_INTERVAL_S):
            addresses = _resolve()
            if self.address in addresses:
                self.was_seen, self.without_s = True, []
            elif addresses:
                self.without_s.append(time.time())


@contextmanager
def _watching(hosts: tuple[Machine, ...], address: str) -> Iterator[list[_Watch]]:
    """Query the name on each host, from before the block until the address has left it."""
    watches, stop = [_Watch(address) for _ in hosts], threading.Event()
    with ExitStack() as held:
        threads = held.enter_context(ThreadPoolExecutor(len(hosts)))
        for host, watch in zip(hosts, watches, strict=True):
            host.shell("docker run -d --name=client --net=proxy busybox sleep inf")
            held.callback(host.run, "docker", "rm", "--force", "client")
            netns = held.enter_context(_namespace(host, "client"))
            held.callback(threads.submit(netns.run, partial(watch.repeat, stop)).result)
            held.callback(stop.set)
        until_sync(lambda: all(each.was_seen for each in watches), f"{address} in the name")
        yield watches
        until_sync(
            lambda: all(len(each.without_s) >= _RESPONSES_WITHOUT for each in watches),
            f"the withdrawal of {address}",
            timeout_s=120,
        )


def _delay_ms(watches: list[_Watch], since_s: float) -> float:
    return (max(each.without_s[0] for each in watches) - since_s) * 1e3
