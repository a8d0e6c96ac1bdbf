"""Helpers that run the application and the proxy of the guide "Run a service", and a client."""

from __future__ import annotations

import http.client
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Final

from tests.docs.pages import Page
from tests.systemd.docker import Hosts, import_program
from tests.systemd.examples import ADDRESSES, retrying_curl
from tests.systemd.machine import Machine
from tests.tree import ROOT
from weftnet.linux.netns import Netns

GUIDE: Final = Page("guides/service.md")
NGINX: Final = ROOT / "build/nginx/sbin/nginx"
#: A request that takes longer has failed.
LIMIT_S: Final = 1.0
_INTERVAL_S: Final = 0.1
#: nginx has noticed the last change of a name by then.
_AFTERWARDS_S: Final = 3
_START: Final = "Start replicas behind a proxy"
_SITE: Final = "shop.example.org"
#: conda-forge's nginx keeps its files in these directories below its prefix.
_NGINX_DIRECTORIES: Final = ("/var/log/nginx", "/var/run/nginx", "/var/tmp/nginx")
_NGINX_SETTINGS: Final = "daemon off; user nobody nogroup; error_log stderr;"
_NGINX_ARGUMENTS: Final = ("-p", "/", "-e", "stderr", "-g", _NGINX_SETTINGS)


def start(hosts: Hosts) -> None:
    """Write the guide's files, and start the replicas and the proxy by its commands."""
    first, second = hosts
    import_program(first, "nginx", NGINX, _NGINX_ARGUMENTS, _NGINX_DIRECTORIES)
    section = GUIDE.section(_START)
    application, proxy = section.listings("yaml")
    (configuration,) = section.listings("nginx")
    first.write("/root/proxy.yaml", proxy)
    first.write("/root/nginx.conf", configuration)
    for host in (first, second):
        host.write("/root/compose.yaml", application)
        host.run("rm", "-f", "/root/compose.override.yaml")  # of the tutorial, or an earlier run
    follow(hosts, _START)


def follow(hosts: Hosts, heading: str) -> None:
    """Run the commands of a section of the guide, and check their output."""
    GUIDE.section(heading).replay(retrying_curl(*hosts))


def remove(host: Machine) -> None:
    """Remove what the guide has left on a host."""
    host.shell(
        "for each in edge shop; do docker compose -p $each down --volumes --timeout 0; done\n"
        "docker network rm proxy"
    )


def responses(client: Machine) -> set[str]:
    """Return the different responses to a few requests."""
    urls = [f"http://{ADDRESSES['host1']}"] * 6
    return set(client.run("curl", "-sS", "-H", f"Host: {_SITE}", *urls).splitlines())


@dataclass(slots=True)
class Requests:
    """The durations of all requests, and a description of each one that has failed."""

    durations_s: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def send(self) -> None:
        """Request the page on a new connection, and record the outcome."""
        begun = time.time()
        try:
            with closing(http.client.HTTPConnection(ADDRESSES["host1"], timeout=5)) as connection:
                connection.request("GET", "/", headers={"Host": _SITE})
                response = connection.getresponse()
                is_good = response.status == 200 and response.read().startswith(b"version")
                outcome = f"status {response.status}"
        except (OSError, http.client.HTTPException) as err:
            is_good, outcome = False, repr(err)
        duration_s = time.time() - begun
        self.durations_s.append(duration_s)
        if not is_good or duration_s > LIMIT_S:
            self.failures.append(f"at {begun:.2f}: {outcome} after {duration_s:.2f} s")


@contextmanager
def requesting(client: Machine) -> Iterator[Requests]:
    """Send ten requests a second from a host, during the block and for a moment after it.

    A slow request does not delay the next one.
    """
    requests, stop = Requests(), threading.Event()

    def repeat() -> None:
        due = time.monotonic()
        with ThreadPoolExecutor(64) as senders:  # they inherit this thread's network namespace
            sent = []
            while not stop.wait(due - time.monotonic()):
                sent.append(senders.submit(requests.send))
                due += _INTERVAL_S
        for each in sent:
            each.result()

    with Netns.open(str(client.path("/proc/1/ns/net"))) as netns, ThreadPoolExecutor(1) as thread:
        repeating = thread.submit(netns.run, repeat)
        try:
            yield requests
            time.sleep(_AFTERWARDS_S)
        finally:
            stop.set()
        repeating.result()
