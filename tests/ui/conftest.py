"""Fixtures that serve the web UI for a simulated network of any size, and open it in a browser."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.api.networks import SHOP
from tests.api.served import Served
from tests.ui.browser import Browser, browser
from tests.ui.network import SimulatedMeshView, container
from weftnet.api.attach import ContainerHost
from weftnet.api.guard import RefusedError
from weftnet.api.node_view import NodeView
from weftnet.cni.orphans import CniAddresses
from weftnet.containers.attachments import Attachments
from weftnet.containers.interfaces import Attacher
from weftnet.containers.records import AttachmentStore
from weftnet.host.files import HostFiles
from weftnet.state.store import StateStore

#: Sees the first host's page. ``lo`` stands for the host end of a container with traffic.
CONTAINERS = (container("web1", 1, "lo"), container("default/frontend-7d9c5b6f4-x2x8p", 2))


class WebUiServer(Served):
    """An API on loopback; ``network`` may be changed while it runs, and it may be ``broken``."""

    def __init__(
        self, directory: Path, network: SimulatedMeshView, attachments: Attachments
    ) -> None:
        super().__init__(directory, containers=ContainerHost(attachments), networks=SHOP)
        self.network = network
        self.attachments = attachments
        self.polls = 0
        self.broken = False
        self._began = time.monotonic()

    @property
    def page(self) -> str:
        """The address of the page."""
        return f"http://{self.tcp}/ui"

    async def observe(self, macs_max: int) -> NodeView:
        self.polls += 1
        if self.broken:
            raise RefusedError(500, "broken by the test")
        self.network.seconds = time.monotonic() - self._began
        return self.network.view()


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Callable[[SimulatedMeshView], WebUiServer]]:
    """Start an API for a network; it runs until the test ends."""
    with ExitStack() as held:

        def start(network: SimulatedMeshView) -> WebUiServer:
            state = held.enter_context(StateStore.open(f"{tmp_path}/weft-"))
            attacher = Attacher()
            held.callback(attacher.close)
            attachments = Attachments(
                AttachmentStore(state),
                attacher,
                None,
                CniAddresses(tmp_path, state, HostFiles()),
            )
            attachments.registry.open(CONTAINERS)
            site = WebUiServer(tmp_path, network, attachments)
            held.enter_context(site.running())
            return site

        yield start


@pytest.fixture(scope="session")
def window(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """One browser for all tests."""
    with browser(tmp_path_factory.mktemp("browser")) as found:
        found.resize(1360, 900)
        yield found


@pytest.fixture
def chromium(window: Browser) -> Iterator[Browser]:
    """Return the browser with an empty page; the test leaves it like that."""
    yield window
    window.open("about:blank")
    window.prefer()
    window.complaints()
