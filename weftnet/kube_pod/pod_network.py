"""The steps from a running node to one that serves pods: the bridge's address and the network list.

A kubelet calls the network ready once the list is there. So the list is written only after the
bridge has got an address, and if nothing else is wrong. It is never removed: without it no pod
could be torn down. Each step is retried until it succeeds.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import anyio
import anyio.to_thread

from weftnet.base.backoff import Backoff
from weftnet.base.errors import CniError, WeftError
from weftnet.base.log import kv
from weftnet.cni.codes import Code
from weftnet.host.address_spec import AddressSpec
from weftnet.kube_pod.cni_files import CniFiles
from weftnet.kube_pod.settings import KubeSettings
from weftnet.options.variables import in_pod_terms

log = logging.getLogger(__name__)

_RETRY_FIRST_S: Final = 0.1
_RETRY_MAX_S: Final = 2.0
#: An ADD waits this long for a node that is starting or taking over.
_ADMIT_S: Final = 8.0
_RING_POLL_S: Final = 0.05
#: While the node does not serve pods, the log gives the reason at this interval.
_LOG_INTERVAL_S: Final = 30.0

Expose = Callable[[list[AddressSpec]], Awaitable[object]]


class PodNetworkSetup:
    """The steps until a node serves pods.

    ``ring_wait`` returns why the node has no IPAM ring yet, and ``problem`` what is wrong with the
    node; both return "" for nothing.
    """

    def __init__(
        self,
        settings: KubeSettings,
        files: CniFiles,
        expose: Expose | None,
        ring_wait: Callable[[], str],
        problem: Callable[[], Awaitable[str]],
    ) -> None:
        self._settings = settings
        self._files = files
        self._expose = expose
        self._ring_wait = ring_wait
        self._problem = problem
        #: Why pods are not served yet; "" once they are.
        self.waits_for = "the node is starting"
        self._has_gateway = anyio.Event()
        self.done = anyio.Event()

    async def run(self) -> None:
        """Run all steps, however long they take."""
        await self._retry(self._await_ring, _RING_POLL_S)
        # only the ring says whether the cluster uses the range already
        for step in (self._problem, self._expose_bridge, self._problem):
            await self._retry(step)
        self._has_gateway.set()
        await self._retry(self._write)
        self.waits_for = ""
        self.done.set()
        log.info("pods are served", extra=kv(node=self._settings.node))

    async def admit(self) -> None:
        """Hold back a pod that a runtime adds by the list of an earlier run.

        Raises:
            CniError: the node does not serve pods yet; the runtime retries.
        """
        if not self._has_gateway.is_set():
            with anyio.move_on_after(_ADMIT_S):
                await self._has_gateway.wait()
        if not self._has_gateway.is_set():
            raise CniError(Code.TRY_AGAIN, f"pods are not served yet: {self.waits_for}")

    async def _retry(self, step: Callable[[], Awaitable[str]], max_s: float = _RETRY_MAX_S) -> None:
        """Repeat a step until it returns no reason for another attempt."""
        backoff, logged_at = Backoff(min(_RETRY_FIRST_S, max_s), max_s), anyio.current_time()
        while True:
            try:
                reason = await step()
            except WeftError as err:
                reason = in_pod_terms(str(err))
            if not reason:
                return
            self.waits_for = reason
            if anyio.current_time() - logged_at >= _LOG_INTERVAL_S:
                logged_at = anyio.current_time()
                log.warning("pods are not served yet", extra=kv(reason=reason))
            await anyio.sleep(backoff.next_delay())

    async def _await_ring(self) -> str:
        return self._ring_wait()

    async def _expose_bridge(self) -> str:
        """Give the bridge an address, by which the host reaches pods.

        Pods reach the host and the networks beyond it by the same address.
        """
        self.waits_for = "an address for the bridge"
        if self._expose is not None:
            await self._expose(list(self._settings.expose))
        return ""

    async def _write(self) -> str:
        await anyio.to_thread.run_sync(self._files.write)
        return ""
