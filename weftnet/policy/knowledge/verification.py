"""Verifies, before a pod starts, that this node has all policies that existed at its creation.

A watch alone cannot prove that, because it may lag or may have died silently. So when a new local
pod appears, the node asks the API server for the current resource versions of the objects that
affect the pod: the NetworkPolicies of its namespace, the ClusterNetworkPolicies, and its Namespace.
The pod is *verified* once the watches have delivered these versions or later ones. This usually
happens before the kubelet starts the pod.

The result is not saved across restarts, because policies can change while a node is down.

Ref: docs/design/cluster.md#new-pods.
"""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote

import anyio
import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.log import kv
from weftnet.base.trigger import Notification, Trigger
from weftnet.kube_api import store
from weftnet.kube_api.api import TIMEOUT_S, Api
from weftnet.kube_api.errors import BACKOFF_S, NOT_FOUND, ApiError
from weftnet.kube_api.store import ApiSource, ApiStore, revision_of
from weftnet.kube_api.watching import ApiList, list_once, refresh, refresh_all, share
from weftnet.policy.knowledge.pod_addresses import PodRef
from weftnet.policy.rules import cluster_policy, network_policy
from weftnet.policy.rules.objects import KnownPod, read_pod

log = logging.getLogger(__name__)

POLICIES: Final = ApiSource(network_policy.PATH)
CLUSTER_POLICIES: Final = ApiSource(cluster_policy.PATH, optional=True)
#: How long a watch may be behind before it is replaced.
LAG_S: Final = 1.0
#: For a pod whose start is waiting: the timeout of the first request, and the shortest and longest
#: pause between attempts.
_URGENT_TIMEOUT_S: Final = 2.0
_URGENT_PAUSES_S: Final = (0.1, 2.0)
#: The revision that is used for a kind of object which the API server does not serve. No watch ever
#: exceeds it.
_NEVER: Final = 1 << 64


class _Meta(msgspec.Struct, rename="camel"):
    resource_version: str = ""


class _Object(msgspec.Struct):
    metadata: _Meta


def _read_version(raw: msgspec.Raw) -> str:
    return msgspec.json.decode(raw, type=_Object).metadata.resource_version


def is_current(watched: Mapping[str, str], revision: int, listed: ApiList[str]) -> bool:
    """Return whether a watch at ``revision`` is at least as new as a list, for each object."""

    def agrees(key: str) -> bool:
        if (version := watched.get(key)) is None:
            return revision > listed.revision  # the object has been deleted since
        return version == listed.items.get(key) or revision_of(version) > listed.revision

    return all(map(agrees, watched.keys() | listed.items.keys()))


class Verifier:
    """Verifies the new pods in ``own``, the store of this Node's pods."""

    def __init__(self, api: Api, own: ApiStore[KnownPod]) -> None:
        self._api = api
        self._own = own
        self._verified: set[PodRef] = set()
        #: The pods whose start has timed out waiting. The kubelet will try to start them again.
        self._refused: set[PodRef] = set()
        #: The pods whose start is waiting now. The watch may not have reported them yet.
        self._starting = Counter[PodRef]()
        #: The namespaces for which a call of :meth:`wait` is making an attempt.
        self._busy: set[str] = set()
        self._changed = Notification()
        self._pods_changed = Trigger()
        self._policies = ApiStore(POLICIES, _read_version)
        self._cluster_policies = ApiStore(CLUSTER_POLICIES, _read_version)
        self._namespaces = ApiStore(store.NAMESPACES, _read_version)
        for each in (self._policies, self._cluster_policies, self._namespaces):
            share(api, each, self._changed.notify_all)
        #: Why the last attempt has failed; "" after a success.
        self.problem = ""

    def pods_changed(self) -> None:
        """Handle a change of ``own``."""
        self._pods_changed.set()

    def unverified(self) -> set[PodRef]:
        """Return the pods that are about to start, but are not verified yet.

        A pod that already has an address is included only if it needs a new sandbox. A restart of
        the node therefore causes no requests for its running pods.
        """
        own = self._own.items.items()
        new = {
            PodRef(key, known.uid)
            for key, known in own
            if known.has_network and not known.pod.addresses
        }
        return new.union(self._starting, self._refused) - self._verified

    async def run(self) -> None:
        """Verify each new pod until cancelled."""
        backoff = Backoff(*BACKOFF_S, random.SystemRandom())
        while True:
            own = {PodRef(key, each.uid) for key, each in self._own.items.items()}
            self._verified &= own.union(self._starting)
            self._refused &= own
            if not (namespaces := {_namespace(each) for each in self.unverified()}):
                backoff.reset()
                await self._pods_changed.wait()
                continue
            try:
                results = [await self._attempt(each, TIMEOUT_S) for each in sorted(namespaces)]
            except ApiError as err:
                results = [False]
                await anyio.sleep(err.retry_after_s)
            if not all(results):
                await self._api.backoff.sleep(backoff.next_delay())

    async def identify(self, pod: PodRef) -> PodRef:
        """Fill in a pod's UID, which some runtimes do not pass, if the API has the pod.

        The pod is requested directly, because the watch may still show an earlier pod of that name.
        """
        namespace, _, name = pod.pod.partition("/")
        source = ApiSource(store.pods(namespace).path, f"metadata.name={name}")
        pauses = Backoff(*_URGENT_PAUSES_S)
        while True:
            try:
                found = (await list_once(self._api, source, read_pod, TIMEOUT_S)).items.get(pod.pod)
            except ApiError as err:
                self.problem = str(err)
                await anyio.sleep(max(pauses.next_delay(), err.retry_after_s))
            else:
                return pod if found is None else PodRef(pod.pod, found.uid)

    async def wait(self, pod: PodRef) -> None:
        """Wait until a pod is verified. Try at once, ignoring the back-off of earlier failures."""
        namespace = _namespace(pod)
        pauses, timeouts = Backoff(*_URGENT_PAUSES_S), Backoff(_URGENT_TIMEOUT_S, TIMEOUT_S)
        self._starting[pod] += 1
        try:
            while pod not in self._verified:
                if namespace in self._busy:
                    await self._changed.wait()
                    continue
                self._busy.add(namespace)
                try:
                    if not await self._attempt(namespace, timeouts.next_delay()):
                        await anyio.sleep(pauses.next_delay())
                except ApiError as err:
                    await anyio.sleep(max(pauses.next_delay(), err.retry_after_s))
                finally:
                    self._busy.remove(namespace)
                    self._changed.notify_all()
        finally:
            self._starting -= Counter([pod])
            # Forget the result: without a UID, the next pod of that name would count as
            # verified too.
            if not pod.uid:
                self._verified.discard(pod)
            # Keep verifying in the background, since a slow server may need longer than the pod's
            # start waits.
            elif pod not in self._verified:
                self._refused.add(pod)
                self._pods_changed.set()

    async def _attempt(self, namespace: str, timeout_s: float) -> bool:
        """Verify the unverified pods of a namespace. Return False if a watch is behind.

        Raises:
            ApiError: a request has failed.
        """
        if not (pods := {each for each in self.unverified() if _namespace(each) == namespace}):
            return True
        group, _, plural = POLICIES.path.rpartition("/")
        policies = ApiSource(f"{group}/namespaces/{quote(namespace, safe='')}/{plural}")
        labels = ApiSource(store.NAMESPACES.path, f"metadata.name={namespace}")
        try:
            has_all = (
                await self._compare(self._policies, policies, namespace, timeout_s)
                and await self._compare(self._cluster_policies, CLUSTER_POLICIES, "", timeout_s)
                and (
                    not (self._policies.items or self._cluster_policies.items)
                    or await self._compare(self._namespaces, labels, namespace, timeout_s)
                )
            )
        except ApiError as err:
            self.problem = str(err)
            raise
        if has_all:
            self._verified |= pods
            self.problem = ""
            self._changed.notify_all()
        return has_all

    async def _compare(
        self, watched: ApiStore[str], part: ApiSource, namespace: str, timeout_s: float
    ) -> bool:
        """Return whether a watch agrees with a fresh list of ``part``. If not, restart the watch.

        ``part`` is the watched collection restricted to ``namespace``, or all of it if that is "".
        """
        try:
            listed = await list_once(self._api, part, _read_version, timeout_s)
        except ApiError as err:
            if err.status != NOT_FOUND or not part.optional:
                raise
            listed = ApiList(dict(watched.items) if watched.is_unserved else {}, _NEVER)
        reflector = self._api.watches[watched.source].reflector

        def is_behind() -> bool:
            items = watched.items.items()
            versions = {
                key: version for key, version in items if namespace in ("", key.partition("/")[0])
            }
            return not (watched.synced and is_current(versions, reflector.revision, listed))

        with anyio.move_on_after(0 if watched.problem else LAG_S):
            while is_behind():
                await self._changed.wait()
        if not is_behind():
            return True
        path = watched.source.path
        self.problem = watched.problem or f"the watch of {path} is behind the API server"
        if watched.problem:
            await refresh(self._api, watched)
        elif 0 < listed.revision <= reflector.revision:
            refresh_all(self._api, f"the watch of {path} contradicts a list of its version")
        elif watched.synced:
            log.warning("API watch is behind, and is replaced", extra=kv(path=path))
            await refresh(self._api, watched)
        return False


def _namespace(pod: PodRef) -> str:
    return pod.pod.partition("/")[0]
