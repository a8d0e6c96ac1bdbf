"""Reads policies, and the objects that they refer to, from Kubernetes manifests. Sans-IO.

Files are read as ``kubectl apply`` and the API server would read them. The same defaults apply, and
of two objects with the same name the later one wins. An unknown field, a wrong type or a rule that
nodes do not understand causes an error that names the line. The API server's other validation, as
of names and labels, is not repeated here. Objects of irrelevant kinds are skipped, so a file may
contain a whole application.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.policy.files import kinds, workloads
from weftnet.policy.files.documents import Document, FieldError, Path
from weftnet.policy.files.json_reader import read_documents
from weftnet.policy.files.metadata import Object
from weftnet.policy.files.policies import read_cluster_policy, read_network_policy
from weftnet.policy.files.records import Key, Manifests, Record, Service
from weftnet.policy.files.schema import decode
from weftnet.policy.rules import cluster_policy, network_policy

#: Maximum number of objects that are kept. The largest clusters have 150,000 pods.
OBJECTS_MAX: Final = 500_000
_DEFAULT: Final = "default"
_NOTES_MAX: Final = 50
_POLICY_READERS: Final = {
    network_policy.KIND: read_network_policy,
    cluster_policy.KIND: read_cluster_policy,
}
_READERS: Final[dict[str, Callable[[Object], Record]]] = {
    "Namespace": workloads.read_namespace,
    "Node": workloads.read_node,
    "Pod": workloads.read_pod,
    "Service": workloads.read_service,
}


class ManifestReader:
    """Collects objects from files on top of ``base``. ``namespace`` is the default namespace."""

    def __init__(self, namespace: str = "", base: Manifests | None = None) -> None:
        """Start with the objects of ``base``, which is not changed."""
        self._namespace = namespace or _DEFAULT
        base = base or Manifests()
        self._objects = dict(base.objects)
        self._defaulted = base.defaulted
        self._earlier_notes = base.notes
        #: The text of a note for the user → that text with the first place where it applied.
        self._notes: dict[str, str] = {}
        self._counts: Counter[str] = Counter()

    def read(self, file: str, chunks: Iterable[bytes]) -> None:
        """Read one file.

        Raises:
            ConfigError: an object cannot be read; the message names file, line and field.
        """
        try:
            for document in _with_kinds(read_documents(file, chunks)):
                self._take(document, document.value, (), document.parent)
        except RecursionError as err:
            raise ConfigError(f"{file}: it is nested too deeply") from err
        except MemoryError as err:
            raise ConfigError(f"{file}: it is too large for the available memory") from err

    def note(self, text: str, place: Callable[[], ConfigError]) -> None:
        """Add the message of ``place()`` as a note. Repeats of ``text`` are only counted."""
        if text not in self._notes and len(self._notes) < _NOTES_MAX:
            self._notes[text] = str(place())
        if text in self._notes:
            self._counts[text] += 1

    def result(self) -> Manifests:
        """Return what has been read."""
        notes = list(self._earlier_notes)
        for text, note in self._notes.items():
            others = self._counts[text] - 1
            notes.append(f"{note} (and {others:,} more like it)" if others else note)
        return Manifests(self._objects, notes, self._defaulted)

    def _take(
        self, document: Document, value: Any, path: Path, parent: dict[str, Any] | None
    ) -> None:
        """Add the object at ``path``. If it is an item of a List, ``parent`` is that List."""
        if not isinstance(value, dict):
            raise document.error(path, "this is not an object of Kubernetes; it has no kind")
        if parent is not None and not value.get("kind"):
            # the items of a PodList do not repeat their kind
            kind = str(parent.get("kind") or "").removesuffix("List")
            value = {"apiVersion": parent.get("apiVersion"), **value, "kind": kind}
        if not value.get("kind"):
            raise document.error(path, "this is not an object of Kubernetes; it has no kind")

        def remark(where: Path, text: str) -> None:
            self.note(text, lambda: document.error((*path, *where), text))

        if "items" in value and str(value["kind"]).endswith("List"):
            if not isinstance(value["items"], list | None):
                raise document.error((*path, "items"), "it has to be a list")
            for number, each in enumerate(value["items"] or ()):
                self._take(document, each, (*path, "items", number), value)
            return
        try:
            self._take_object(document, value, remark)
        except FieldError as err:
            raise document.error((*path, *err.path), err.reason) from err

    def _take_object(
        self, document: Document, value: dict[str, Any], remark: Callable[[Path, str], None]
    ) -> None:
        api_version, kind = str(value.get("apiVersion") or ""), str(value["kind"])
        if document.is_joined:
            remark((), "no --- stands before this object, so kubectl would lose the one above")
        if not kinds.is_read(api_version, kind):
            if text := kinds.describe_skipped(api_version, kind):
                remark((), text)
            return
        if not api_version:
            remark((), "it has no apiVersion, so kubectl would refuse it")
        given = decode(value, Object, ())
        key = self._identify(given)
        if kind in _POLICY_READERS:
            record: Record = _POLICY_READERS[kind](given, remark)
            for where in document.repeated_keys() if value is document.value else ():
                remark(where, "the key appears twice, and only the last one counts")
        else:
            record = _READERS.get(kind, workloads.read_workload)(given)
        earlier = self._objects.get(key)
        if kind in _POLICY_READERS and earlier not in (None, record):
            remark((), "this policy replaces an earlier one with the same name")
        if isinstance(record, Service) and isinstance(earlier, Service) and not record.cluster_ips:
            record = msgspec.structs.replace(record, cluster_ips=earlier.cluster_ips)
        self._objects[key] = record
        if len(self._objects) > OBJECTS_MAX:
            raise FieldError((), f"it is too large; the files may have {OBJECTS_MAX:,} objects")

    def _identify(self, given: Object) -> Key:
        """Return an object's key, and fill in its name and namespace."""
        meta, is_policy = given.metadata, given.kind in _POLICY_READERS
        if not meta.name and meta.generate_name and not is_policy:
            meta.name = meta.generate_name.rstrip("-.")
        if not meta.name:
            raise FieldError(
                ("metadata",), f"the {'policy' if is_policy else given.kind} has no name"
            )
        if given.kind in kinds.CLUSTER_SCOPED:
            meta.namespace = ""
        elif not meta.namespace:
            meta.namespace = self._namespace
            self._defaulted += 1
        return Key(given.kind, meta.namespace, meta.name)


def _with_kinds(documents: Iterable[Document]) -> Iterator[Document]:
    """Hold back List items that lack a kind until the List's kind has been read.

    In a file with sorted keys, ``kind`` comes after ``items``.
    """
    waiting: list[Document] = []
    for each in documents:
        if each.parent is None:
            yield from (msgspec.structs.replace(item, parent=each.value) for item in waiting)
            waiting.clear()
        elif (
            isinstance(each.value, dict)
            and "kind" not in each.value
            and not each.parent.keys() >= {"apiVersion", "kind"}
        ):
            # PyYAML's nodes would take several times the memory of the value.
            waiting.append(msgspec.structs.replace(each, node=lambda: None))
            continue
        yield each
