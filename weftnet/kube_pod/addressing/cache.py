"""This module caches the cluster's address annotations, and lists what the allocator must skip.

The allocator skips the ranges that namespaces reserve, and the addresses that have a Lease
(:mod:`weftnet.kube_pod.addressing.claims`). The cache watches the namespaces, this node's pods, and
the Leases of addresses that no namespace reserves. If a watch has not delivered an object yet, the
cache requests the object. The annotations are also saved to disk, so that the node can start while
the API server is unreachable.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.files import replace_file
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.ipam.address import Range
from weftnet.ipam.allocator.reservations import Reservations
from weftnet.ipam.rangeset import RangeSet
from weftnet.kube_api import leases, store
from weftnet.kube_api.api import SILENCE_S, TIMEOUT_S, Api
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.node_cache import request_node
from weftnet.kube_api.nodes import ClusterNode
from weftnet.kube_api.store import ApiSource, ApiStore
from weftnet.kube_api.watching import list_once, reflect, share
from weftnet.kube_pod.addressing.annotations import (
    NONE,
    Annotations,
    Pod,
    read_namespace,
    read_pod,
    read_running_pod,
    reserved_by,
)
from weftnet.kube_pod.addressing.claims import UNRESERVED, name_of, read_claim

log = logging.getLogger(__name__)


FILE: Final = "annotations.state"
#: Time limit for API requests about a pod that is not known to have annotations. Requests about an
#: annotated pod may take all the time that its CNI ADD has left.
BRIEF_S: Final = 3.0
#: After a failed request, pods do not wait for the API server for this long, unless a watch works.
_RETRY_S: Final = 30.0
#: The pause after an update, in which further changes collect. Each skipped range lengthens it.
_PAUSE_S: Final = 0.2
_PAUSE_PER_RANGE_S: Final = 0.0005
#: The time within which a watch delivers a Lease, or is found to be broken.
_INTERIM_S: Final = SILENCE_S + 15.0
_INTERIM_MAX: Final = 4096


class KeptAddress(msgspec.Struct, frozen=True):
    """An address that is reserved for ``pod``."""

    pod: str
    vacant_since: float | None = None


class Holding(msgspec.Struct, frozen=True):
    """A leased address that a pod of this node uses (a *holding*).

    ``is_confirmed`` is true once the address's owner in the IPAM ring knows of the Lease.
    """

    ident: str
    pod: str
    uid: str
    is_fixed: bool
    is_confirmed: bool


class _Saved(msgspec.Struct, frozen=True):
    pods: dict[str, Pod] = {}
    namespaces: dict[str, Annotations] = {}
    leases: dict[int, KeptAddress] = {}
    #: Unset in a file that was written before the cluster had Leases.
    holdings: dict[int, Holding] | msgspec.UnsetType = msgspec.UNSET


def _read_kept(raw: msgspec.Raw) -> tuple[int, KeptAddress] | None:
    if (claim := read_claim(raw)) is None:
        return None
    return claim.addr, KeptAddress(claim.pod, None if claim.node else claim.since)


def _encoded(value: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(value))


class AnnotationCache:
    """The annotations that concern the Node ``node``. The constructor blocks.

    ``network`` is the subnet of all pods, which no namespace can reserve.
    """

    def __init__(
        self, api: Api, node: str, directory: Path, plan: AddressPlan, network: Range
    ) -> None:
        self._api = api
        self._plan = plan
        self._network = network
        self._path = directory / FILE
        self._updates = Reconciler(
            "save the annotations of pods",
            self._reconcile,
            interval_s=lambda: _INTERIM_S / 4 if self._interim else None,
            retry_s=(_PAUSE_S, _INTERIM_S / 4),
        )
        self._saving = anyio.Lock()
        self._failure: tuple[float, ApiError] | None = None
        self._namespaces = ApiStore(store.NAMESPACES, read_namespace, journal=True)
        self._own = ApiStore(store.pods_on(node), read_pod)
        self._unreserved = ApiStore(
            ApiSource(leases.PATH, labels=UNRESERVED), _read_kept, journal=True
        )
        #: Set once ``skipped`` comes from the API server.
        self.synced = anyio.Event()
        #: Emitted when the pods of this node, or ``reserved``, have changed.
        self.pods_changed = Signal[[]]()
        self.skipped_changed = Signal[[]]()
        #: Emitted with a range that no namespace reserves any longer.
        self.range_released = Signal[[Range]]()
        #: The ranges of namespaces, each with its namespace.
        self.reserved: list[tuple[Range, str]] = []
        self.reservations = Reservations()
        #: All ranges that the allocator has to skip.
        self.skipped: list[Range] = []
        self._annotated: dict[str, Annotations] = {}
        self._in_namespaces = RangeSet()
        self._kept: dict[int, KeptAddress] = {}
        #: Ranges that are skipped because the watch may not show their Leases yet, and until when.
        self._interim: dict[Range, float] = {}
        #: The file's content, in parts that are encoded when they change.
        self._parts = dict.fromkeys(_Saved.__struct_fields__, _encoded({}))
        self._written = {} if self._path.exists() else dict(self._parts)

        saved = _load(self._path)
        #: The leased addresses of this node's pods; call :meth:`save_soon` after a change.
        self.holdings = {} if saved.holdings is msgspec.UNSET else saved.holdings
        #: The addresses that the file has reserved for StatefulSets' pods, without Leases.
        self.inherited = saved.leases if saved.holdings is msgspec.UNSET else {}
        self._own.replace_items(saved.pods)
        self._namespaces.replace_items(saved.namespaces)
        self._unreserved.replace_items(
            {f"{leases.NAMESPACE}/{name_of(each[0])}": each for each in saved.leases.items()}
        )
        self._update()
        share(api, self._own, self.pods_changed.emit)
        share(api, self._namespaces, self._watched)

    async def run(self) -> None:
        """Watch the API until cancelled."""
        self.pods_changed.connect(self.save_soon)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(reflect, self._api, self._own, self.pods_changed.emit)
            for each in (self._namespaces, self._unreserved):
                tasks.start_soon(reflect, self._api, each, self._watched)
            await self._updates.run()

    async def _reconcile(self) -> None:
        self._update()
        await self.save()
        await anyio.sleep(_PAUSE_S + _PAUSE_PER_RANGE_S * len(self.skipped))

    # --- reservations ----------------------------------------------------------------------------

    def is_reserved(self, addr: int) -> bool:
        """Return whether an address lies in the range of a namespace."""
        return addr in self._in_namespaces

    def withhold(self, addr: int) -> bool:
        """Make the allocator skip a newly leased address until the watch shows its Lease.

        Return False if too many addresses are already skipped for that reason.
        """
        if not self.is_reserved(addr):
            if len(self._interim) >= _INTERIM_MAX:
                return False
            self._interim[Range(addr, addr + 1)] = time.monotonic() + _INTERIM_S
            self._list_skipped()
            self.save_soon()
        return True

    def _watched(self) -> None:
        self._updates.request()
        if not self.synced.is_set() and self._namespaces.synced and self._unreserved.synced:
            self._update()
            self.synced.set()

    def _update(self) -> None:
        now, count = time.monotonic(), len(self._interim)
        if not self.synced.is_set() or self._namespaces.problem or self._unreserved.problem:
            self._interim = dict.fromkeys(self._interim, now + _INTERIM_S)
        self._interim = {one: until for one, until in self._interim.items() if until > now}
        has_expired = len(self._interim) != count
        if any((self._update_namespaces(now), self._unreserved.take_changes(), has_expired)):
            self._list_skipped()

    def _update_namespaces(self, now: float) -> bool:
        """Follow the namespaces; return whether their annotations have changed."""
        if not (changes := self._namespaces.take_changes()):
            return False
        has_changed = False
        for name, values in changes.items():
            has_changed |= self._annotated.pop(name, NONE) != (values or NONE)
            if values:
                self._annotated[name] = values
        self._parts["namespaces"] = _encoded(self._namespaces.items if self._annotated else {})
        if has_changed:
            found = reserved_by(self._annotated, self._plan)
            self.reserved = [each for each in found if not each[0].covers(self._network)]
            self.reservations = Reservations(one for one, _ in self.reserved)
            before = self._in_namespaces
            self._in_namespaces = RangeSet(one for one, _ in self.reserved)
            for released in before.clipped_except(self._network, self._in_namespaces):
                self._interim[released] = now + _INTERIM_S
                self.range_released.emit(released)
            self.pods_changed.emit()
        return has_changed

    def _list_skipped(self) -> None:
        kept = dict(self._unreserved.items.values())
        for addr in self._kept.keys() - kept.keys():
            if self._kept[addr].vacant_since is None:  # a Lease in use was relabelled or deleted
                self._interim[Range(addr, addr + 1)] = time.monotonic() + _INTERIM_S
        self._kept = kept
        singles = (Range(addr, addr + 1) for addr in kept)
        self.skipped = [*(one for one, _ in self.reserved), *singles, *self._interim]
        promised = {one.start: KeptAddress("", 0.0) for one in self._interim if one.size == 1}
        self._parts["leases"] = _encoded(promised | kept)
        self.skipped_changed.emit()

    def save_soon(self) -> None:
        """Request that the file be written in the background."""
        self._updates.request()

    async def save(self) -> None:
        """Write the file if its content has changed. Raises OSError."""
        async with self._saving:
            pods = {key: pod for key, pod in self._own.items.items() if pod.annotations}
            parts = self._parts | {"pods": _encoded(pods), "holdings": _encoded(self.holdings)}
            if parts != self._written:
                await run_in_thread(replace_file, self._path, msgspec.msgpack.encode(parts))
                self._written = parts

    # --- objects ---------------------------------------------------------------------------------

    async def namespace(self, name: str) -> Annotations:
        """Return the annotations of a namespace.

        Raises:
            ApiError: the namespace is not cached, the request failed, and other namespaces have
                annotations.
        """
        if (known := self._namespaces.items.get(name)) is not None:
            return known
        try:
            source = replace(store.NAMESPACES, fields=f"metadata.name={name}")
            found = await self._list(source, read_namespace, is_needed=bool(self._annotated))
        except ApiError:
            if self._annotated:
                raise
            return NONE
        return found.get(name, NONE)

    def watched_pod(self, key: str, uid: str) -> Pod | None:
        """Return a pod of this node from the watch, if it has this UID. An empty UID fits any."""
        pod = self._own.items.get(key)
        return pod if pod is not None and uid in ("", pod.uid, pod.static_uid) else None

    async def request_pod(self, key: str, uid: str = "", *, is_needed: bool = True) -> Pod | None:
        """Request a pod; return None if the API has none with this UID. Raises ApiError."""
        namespace, _, name = key.partition("/")
        source = store.pods(namespace, fields=f"metadata.name={name}")
        pod = (await self._list(source, read_pod, is_needed=is_needed)).get(key)
        return pod if pod is not None and uid in ("", pod.uid, pod.static_uid) else None

    async def request_pods(self, source: ApiSource) -> dict[str, Pod]:
        """Request the pods that have or need an address of the pod network. Raises ApiError."""
        return await self._list(source, read_running_pod)

    async def request_node(self, name: str) -> ClusterNode | None:
        """Request a Node, since the watch may lag. Raises ApiError."""
        return await request_node(self._api, name)

    async def _list[T](
        self, source: ApiSource, read: Callable[[msgspec.Raw], T | None], *, is_needed: bool = True
    ) -> dict[str, T]:
        """Request the current objects by a list, so that the account needs no right to ``get``."""
        if self._failure is not None and (self._own.problem or not self._own.synced):
            failed_at, error = self._failure
            if anyio.current_time() - failed_at < _RETRY_S:
                raise error.with_traceback(None)
        timeout_s = TIMEOUT_S if is_needed else BRIEF_S
        try:
            return (
                await list_once(self._api, replace(source, cached=False), read, timeout_s)
            ).items
        except ApiError as err:
            self._failure = anyio.current_time(), err
            raise


def _load(path: Path) -> _Saved:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=_Saved)
    except FileNotFoundError:
        return _Saved()
    except (OSError, msgspec.DecodeError, ValueError, RecursionError) as err:
        log.warning("cannot read the saved annotations", extra=kv(file=path, err=err))
        return _Saved()
