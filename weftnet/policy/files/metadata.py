"""Reads and validates the top-level fields and the metadata of an object in a manifest. Sans-IO.

Ref: k8s.io/apimachinery, pkg/api/validation/objectmeta.go.
"""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec

from weftnet.policy.files.documents import FieldError, Path
from weftnet.policy.files.formats import check_key, check_labels, quoted
from weftnet.policy.files.schema import decode
from weftnet.policy.rules import cluster_policy
from weftnet.policy.rules.fields import Meta

_ANNOTATIONS_LEN_MAX: Final = 256 << 10
_FINALIZERS: Final = ("kubernetes", "orphan", "foregroundDeletion")
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[-+]\d\d:\d\d)")


class _Owner(msgspec.Struct, rename="camel"):
    api_version: str = ""
    kind: str = ""
    name: str = ""
    uid: str = ""
    controller: bool = False
    block_owner_deletion: bool = False


class ObjectMeta(Meta, rename="camel"):
    """All fields of an object's metadata."""

    annotations: dict[str, str] | None = None
    generate_name: str = ""
    owner_references: list[_Owner] | None = None
    finalizers: list[str] | None = None
    resource_version: str = ""
    generation: int = 0
    deletion_timestamp: str = ""
    deletion_grace_period_seconds: int = 0
    self_link: str = ""
    managed_fields: Any = None

    @property
    def controller(self) -> str:
        """The object that manages this one, as ``Kind/name``; "" if there is none."""
        owners = self.owner_references or ()
        return next((f"{each.kind}/{each.name}" for each in owners if each.controller), "")


class Object(msgspec.Struct, rename="camel"):
    """An object of any kind, whose ``spec`` and ``status`` are not decoded yet."""

    api_version: str = ""
    kind: str = ""
    metadata: ObjectMeta = msgspec.field(default_factory=ObjectMeta)
    spec: Any = None
    status: Any = None

    @property
    def is_stored(self) -> bool:
        """True if the object was exported from a cluster.

        It may then have values that only earlier API servers accepted, such as the CIDR 10.1.2.3/8.
        """
        return bool(self.metadata.uid)


def read_object(value: dict[str, Any]) -> Object:
    """Read the top-level fields and the metadata, and validate all except name and namespace.

    Raises:
        FieldError: the API server would refuse them.
    """
    found = decode(value, Object, ())
    meta = found.metadata
    check_metadata(meta, ("metadata",))
    for number, name in enumerate(meta.finalizers or ()):
        where = ("metadata", "finalizers", number)
        check_key(name, where)
        # in a custom resource, the API server only warns of a finalizer without a domain
        if "/" not in name and name not in _FINALIZERS and found.kind != cluster_policy.KIND:
            raise FieldError(where, f"{quoted(name)} needs a domain, as in example.org/name")
    if meta.creation_timestamp is not None and not _TIME.fullmatch(meta.creation_timestamp):
        raise FieldError(("metadata", "creationTimestamp"), "it is not a time of RFC 3339")
    return found


def check_metadata(meta: ObjectMeta, path: Path) -> None:
    """Check the labels and annotations of an object or a template.

    Raises:
        FieldError: the API server would refuse them.
    """
    check_labels(meta.labels, (*path, "labels"))
    annotations = meta.annotations or {}
    for key in annotations:
        check_key(key.lower(), (*path, "annotations", key))
    size = sum(len(key) + len(text.encode()) for key, text in annotations.items())
    if size > _ANNOTATIONS_LEN_MAX:
        raise FieldError((*path, "annotations"), f"they may have {_ANNOTATIONS_LEN_MAX >> 10} KiB")
