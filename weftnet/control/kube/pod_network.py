"""The steps from a running node to one that serves pods: the bridge's address and the network list.

A kubelet calls the network ready once the list is there. So the list is written only after the
bridge has got an address, and if nothing else is wrong. It is never removed: without it no pod
could be torn down. Each step is retried until it succeeds.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable
from typing import Final

import anyio
import anyio.to_thread

from weftnet.base.backoff import Backoff
from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.cni import install
from weftnet.control.kube.settings import KubeSettings
from weftnet.host.address_spec import AddressSpec

log = logging.getLogger(__name__)

_RETRY_FIRST_S: Final = 0.1
_RETRY_MAX_S: Final = 5.0
#: While the node does not serve pods, the log gives the reason at this interval.
_LOG_INTERVAL_S: Final = 30.0

Expose = Callable[[list[AddressSpec]], Awaitable[object]]


class PodNetworkSetup:
    """The steps until a node serves pods.

    ``problem`` returns what is wrong with the node, "" for nothing.
    """

    def __init__(
        self, settings: KubeSettings, expose: Expose | None, problem: Callable[[], str]
    ) -> None:
        self._settings = settings
        self._expose = expose
        self._problem = problem
        #: Why pods are not served yet; "" once they are.
        self.waits_for = "the node is starting"
        self.done = anyio.Event()

    async def run(self) -> None:
        """Run all steps, however long they take."""
        for step in (self._check, self._expose_bridge, self._check, self._write):
            await self._retry(step)
        self.waits_for = ""
        self.done.set()
        log.info("pods are served", extra=kv(node=self._settings.node))

    async def _retry(self, step: Callable[[], Awaitable[str]]) -> None:
        """Repeat a step until it returns no reason for another attempt."""
        backoff, logged_at = Backoff(_RETRY_FIRST_S, _RETRY_MAX_S), anyio.current_time()
        while True:
            try:
                reason = await step()
            except WeftError as err:
                reason = str(err)
            if not reason:
                return
            self.waits_for = reason
            if anyio.current_time() - logged_at >= _LOG_INTERVAL_S:
                logged_at = anyio.current_time()
                log.warning("pods are not served yet", extra=kv(reason=reason))
            await anyio.sleep(backoff.next_delay())

    async def _check(self) -> str:
        return self._problem()

    async def _expose_bridge(self) -> str:
        """Give the bridge an address, by which the host reaches pods.

        Pods reach the host and the networks beyond it by the same address.
        """
        self.waits_for = "an address for the bridge"
        if self._expose is not None:
            await self._expose(list(self._settings.expose))
        return ""

    async def _write(self) -> str:
        into = install.Installed()
        await anyio.to_thread.run_sync(self._install, into)
        for line in into.done:
            log.info("network list", extra=kv(what=line))
        for line in into.warnings:
            log.warning("network list", extra=kv(what=line))
        return ""

    def _install(self, into: install.Installed) -> None:
        directory = install.plugin_directory(self._settings.plugins)
        versions = install.portmap_versions(directory, os.environ.get("CNI_PATH", ""))
        if not versions:
            into.warnings.append(f"there is no portmap plugin in {directory}: no host ports")
        shape = install.conflist(self._settings.wishes, versions)
        install.write_conflist(self._settings.networks, shape, into)
