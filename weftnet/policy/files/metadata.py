"""The top-level fields and the metadata of an object in a manifest. Sans-IO."""

from __future__ import annotations

from typing import Any

import msgspec

from weftnet.policy.rules.fields import Meta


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
