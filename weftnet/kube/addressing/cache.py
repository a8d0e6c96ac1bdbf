"""What a node knows of the annotations in its cluster.

It watches the namespaces, its own pods, and the pods of StatefulSets, of which it keeps only those
with a fixed address. An object that a watch has not delivered yet is requested. What is annotated
is also saved, for a start while the API server is unreachable.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar
from urllib.parse import quote

import anyio
import anyio.to_thread
import msgspec

from weftnet.base.address_plan import AddressPlan
from weftnet.base.files import replace_file
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.cluster import store
from weftnet.cluster.api import Api
from weftnet.cluster.errors import NOT_FOUND, ApiError
from weftnet.cluster.nodes import PATH as NODES
from weftnet.cluster.store import Store
from weftnet.cluster.watching import reflect
from weftnet.ipam.address import Range
from weftnet.kube.addressing.annotations import (
    NONE,
    STATEFUL_LABEL,
    Annotations,
    Lease,
    Pod,
    read_fixed_pod,
    read_namespace,
    read_pod,
    renew,
    reserved_by,
)
from weftnet.policy.rules.objects import NAMESPACES, PODS

log = logging.getLogger(__name__)

T = TypeVar("T")

FILE: Final = "annotations.state"
#: How long a pod's start waits for the API server.
_TIMEOUT_S: Final = 3.0
#: After a failed request, pods do not wait for the API server for this long, unless a watch works.
_RETRY_S: Final = 30.0
#: The pause in which further changes are collected.
_PAUSE_S: Final = 0.2
_EXPIRE_S: Final = 60.0


class _Saved(msgspec.Struct, frozen=True):
    pods: dict[str, Pod] = {}
    namespaces: dict[str, Annotations] = {}
    leases: dict[int, Lease] = {}


class _Name(msgspec.Struct):
    name: str = ""
    namespace: str = ""


class _Condition(msgspec.Struct):
    type: str = ""
    status: str = ""


class _Status(msgspec.Struct):
    conditions: list[_Condition] | None = None


class _Object(msgspec.Struct):
    metadata: _Name
    status: _Status = msgspec.field(default_factory=_Status)


class _List(msgspec.Struct):
    items: list[msgspec.Raw] | None = None


class AnnotationCache:
    """The annotations that concern the Node ``node``. The constructor blocks.

    ``on_reserved`` receives all reserved ranges, at once and after each change.
    """

    def __init__(
        self,
        api: Api,
        node: str,
        directory: Path,
        plan: AddressPlan,
        on_reserved: Callable[[list[Range]], None],
    ) -> None:
        self._api = api
        self._plan = plan
        self._path = directory / FILE
        self._on_reserved = on_reserved
        self._changed = Trigger()
        self._namespaces = Store(store.NAMESPACES, read_namespace)
        self._own = Store(store.pods_on(node), read_pod)
        self._fixed = Store(store.pods(labels=STATEFUL_LABEL), read_fixed_pod)
        self._failure: tuple[float, ApiError] | None = None
        self._saved = _load(self._path)
        self._own.items = dict(self._saved.pods)
        self._namespaces.items = dict(self._saved.namespaces)
        #: The leases of StatefulSets' pods, by address.
        self.leases = self._saved.leases
        #: The ranges of namespaces, each with its namespace.
        self.reserved = reserved_by(self._namespaces.items, plan)
        self._report()

    async def run(self) -> None:
        """Watch the API until cancelled."""
        async with anyio.create_task_group() as tasks:
            for cache in (self._namespaces, self._own, self._fixed):
                tasks.start_soon(reflect, self._api, cache, self._changed.set)
            while True:
                await self._changed.wait(_EXPIRE_S if self.leases else None)
                self._update()
                await self._save()
                await anyio.sleep(_PAUSE_S)

    def _update(self) -> None:
        before = self.reserved, self.leases.keys()
        self.reserved = reserved_by(self._namespaces.items, self._plan)
        if self._fixed.synced:
            self.leases = renew(self.leases, self._fixed.items, time.time(), self._plan)
        if (self.reserved, self.leases.keys()) != before:
            self._report()

    def _report(self) -> None:
        leased = (Range(addr, addr + 1) for addr in self.leases)
        self._on_reserved([*(one for one, _ in self.reserved), *leased])

    async def _save(self) -> None:
        state = _Saved(
            {key: pod for key, pod in self._own.items.items() if pod.annotations},
            dict(self._namespaces.items) if self._confines else {},
            self.leases,
        )
        if state == self._saved:
            return
        try:
            await anyio.to_thread.run_sync(replace_file, self._path, msgspec.msgpack.encode(state))
        except OSError as err:
            log.warning("cannot save the annotations", extra=kv(file=self._path, err=err))
        else:
            self._saved = state

    @property
    def _confines(self) -> bool:
        """True if any namespace has an annotation."""
        return any(self._namespaces.items.values())

    async def namespace(self, name: str) -> Annotations:
        """Return the annotations of a namespace.

        Raises:
            ApiError: the request for an unknown namespace failed, and other ones have annotations.
        """
        if (known := self._namespaces.items.get(name)) is not None:
            return known
        try:
            found = await self._list(NAMESPACES, f"metadata.name={name}", read_namespace)
        except ApiError:
            if self._confines:
                raise
            return NONE
        return found.get(name, NONE)

    def watched_pod(self, key: str, uid: str) -> Pod | None:
        """Return a pod of this node, if the watch has delivered the one with this UID."""
        pod = self._own.items.get(key)
        return pod if pod is not None and uid and uid in (pod.uid, pod.static_uid) else None

    async def request_pod(self, key: str, uid: str) -> Pod | None:
        """Request a pod; return None if the API has none with this UID. Raises ApiError."""
        namespace, _, name = key.partition("/")
        path = f"{NAMESPACES}/{quote(namespace, safe='')}/pods"
        pod = (await self._list(path, f"metadata.name={name}", read_pod)).get(key)
        return pod if pod is not None and uid in ("", pod.uid, pod.static_uid) else None

    async def holders(self, addresses: list[str]) -> list[str]:
        """Request the pods whose first address in the API is one of these. Raises ApiError."""
        found: dict[str, Pod] = {}
        for address in addresses:
            found |= await self._list(PODS, f"status.podIP={address}", read_pod)
        return [key for key, pod in found.items() if pod.address in addresses]

    async def is_ready(self, node: str) -> bool:
        """Request whether a Node exists and is Ready. Raises ApiError."""
        try:
            body = await self._api.request(
                "GET", f"{NODES}/{quote(node, safe='')}", timeout_s=_TIMEOUT_S
            )
            conditions = msgspec.json.decode(body, type=_Object).status.conditions
        except msgspec.DecodeError as err:
            raise ApiError(f"the Node {node} cannot be parsed: {err}") from err
        except ApiError as err:
            if err.status != NOT_FOUND:
                raise
            return False
        return _Condition("Ready", "True") in (conditions or ())

    async def _list(
        self, path: str, selector: str, read: Callable[[msgspec.Raw], T]
    ) -> dict[str, T]:
        """Request the objects that match a field selector, which needs no right to ``get``."""
        if self._failure is not None and (self._own.problem or not self._own.synced):
            failed_at, error = self._failure
            if anyio.current_time() - failed_at < _RETRY_S:
                raise error.with_traceback(None)
        found: dict[str, T] = {}
        try:
            query = {"fieldSelector": selector}
            body = await self._api.request("GET", path, query=query, timeout_s=_TIMEOUT_S)
            for raw in msgspec.json.decode(body, type=_List).items or ():
                meta = msgspec.json.decode(raw, type=_Object).metadata
                found[f"{meta.namespace}/{meta.name}".lstrip("/")] = read(raw)
        except msgspec.DecodeError as err:
            raise ApiError(f"the API server's list cannot be parsed: {err}") from err
        except ApiError as err:
            self._failure = anyio.current_time(), err
            raise
        return found


def _load(path: Path) -> _Saved:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=_Saved)
    except FileNotFoundError:
        return _Saved()
    except (OSError, msgspec.DecodeError, ValueError, RecursionError) as err:
        log.warning("cannot read the saved annotations", extra=kv(file=path, err=err))
        return _Saved()
