"""This module defines local caches of Kubernetes objects. Sans-IO.

An :class:`ApiSource` names a collection of objects. An :class:`ApiStore` keeps a *record* of each
object, with only the fields that one part of the node needs. :mod:`weftnet.kube_api.watching` fills
the stores.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import quote

import msgspec


class ApiSource(msgspec.Struct, frozen=True):
    """A collection, or the part of it that a field selector and a label selector choose.

    Attributes:
        optional: The cluster may lack the collection, which then counts as empty.
        cached: The first list comes from the API server's cache. That spares etcd, but may lag as
            a watch does.
        paged: The collection is so large that every list is read in pages. Otherwise all lists
            after the first come from the server's cache.
        batch_s: While many events arrive that change no record, they are read at this interval.
    """

    path: str
    fields: str = ""
    labels: str = ""
    optional: bool = False
    cached: bool = False
    paged: bool = False
    batch_s: float = 0.0


NAMESPACES: Final = ApiSource("/api/v1/namespaces")
#: Events are batched: waking up for each report of 5,000 kubelets costs more than parsing them.
NODES: Final = ApiSource("/api/v1/nodes", cached=True, batch_s=1.0)


def pods(namespace: str = "", *, fields: str = "", labels: str = "") -> ApiSource:
    """Return the source of the pods in a namespace, or that match the selectors.

    The source of all pods is paged instead of cached. A cached list has no pages, and older servers
    build the whole response in memory.
    """
    within = f"/namespaces/{quote(namespace, safe='')}" if namespace else ""
    is_part = any((namespace, fields, labels))
    return ApiSource(f"/api/v1{within}/pods", fields, labels, cached=is_part, paged=not is_part)


def pods_on(node: str) -> ApiSource:
    """Return the source of a Node's pods, for which the API server has an index."""
    return pods(fields=f"spec.nodeName={node}")


def revision_of(version: str) -> int:
    """Return a resourceVersion as a number, by which versions compare; 0 if it is no number."""
    return int(version) if version.isascii() and version.isdecimal() else 0


class ApiStore[T]:
    """The records of a source, which stay usable while the API server is unreachable.

    ``read`` makes a record from an object's JSON; an object counts as changed if its record
    differs. ``items`` holds the records by the objects' names, ``namespace/name`` where there are
    namespaces. Objects for which ``read`` returns None are left out. With ``journal``, the store
    also collects its changes, and its owner has to fetch them with :meth:`take_changes`.
    """

    def __init__(
        self, source: ApiSource, read: Callable[[msgspec.Raw], T | None], *, journal: bool = False
    ) -> None:
        self.source = source
        self.read = read
        self.items: dict[str, T] = {}
        self._journal: dict[str, T | None] | None = {} if journal else None
        #: True once a complete list was read.
        self.synced = False
        #: The last failure; "" while the records are kept up to date.
        self.problem = ""
        #: With a ``problem``, the time since which the records may be stale.
        self.stale_at = 0.0
        #: The duration and first failure of the last stale period. The store's owner may reset it.
        self.past_problem = 0.0, ""
        #: The HTTP status of the last failure.
        self.failure_status = 0
        #: True while the collection exists, but not in the API version that is requested.
        self.is_unserved = False

    def take_changes(self) -> dict[str, T | None]:
        """Return the records that have changed since the last call, None for a deleted object."""
        assert self._journal is not None
        changes, self._journal = self._journal, {}
        return changes

    def replace_items(self, items: Mapping[str, T]) -> bool:
        """Replace all records, and return whether any has changed. Equal records are kept."""
        gone = [self.put(key, None) for key in self.items.keys() - items.keys()]
        return any([*gone, *(self.put(key, record) for key, record in items.items())])

    def put(self, key: str, record: T | None) -> bool:
        """Set or remove one record; return whether it has changed."""
        if self.items.get(key) == record:
            return False
        if record is None:
            del self.items[key]
        else:
            self.items[key] = record
        if self._journal is not None:
            self._journal[key] = record
        return True
