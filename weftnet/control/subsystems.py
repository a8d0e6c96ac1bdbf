"""What the subsystems of a node add to it: tasks, services of the API, and parts of the status."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from weftnet.api.node_view import NodeView
from weftnet.contract.warnings import NodeWarning
from weftnet.control.control import Part

if TYPE_CHECKING:
    from weftnet.api.app import Services

#: Returns values for some fields of a struct, by their names.
Fields = Callable[[], Mapping[str, object]]
Warnings = Callable[[], Iterable[NodeWarning]]


class Stage(enum.IntEnum):
    """The order in which parts start and stop; within a stage, it is the order of their adding."""

    ADDRESSES = enum.auto()
    HOST = enum.auto()
    CONTAINERS = enum.auto()
    #: Tasks that only follow changes.
    WATCHERS = enum.auto()
    NAMES = enum.auto()
    POLICY = enum.auto()
    #: What adds and changes containers for their runtimes.
    RUNTIMES = enum.auto()


class Subsystems:
    """The subsystems that this node has. One that it lacks is never added."""

    def __init__(self) -> None:
        self._parts: list[tuple[Stage, Part]] = []
        self._services: list[Fields] = []
        self._views: list[Fields] = []
        #: These are awaited before the views of all subsystems are taken at one moment.
        self.before_view: list[Callable[[], Awaitable[None]]] = []
        #: The sources of the warnings that precede the mesh's own, and that follow the host's own.
        self.mesh_warnings: list[Warnings] = []
        self.host_warnings: list[Warnings] = []
        #: These are called at a clean shutdown.
        self.on_stopped: list[Callable[[], None]] = []

    def run(self, stage: Stage, part: Part) -> None:
        """Add a task."""
        self._parts.append((stage, part))

    def serve(self, fields: Fields) -> None:
        """Add fields of :class:`~weftnet.api.app.Services`, to be made when the API starts."""
        self._services.append(fields)

    def show(self, fields: Fields) -> None:
        """Add fields of :class:`~weftnet.api.node_view.NodeView`, to be read for each status."""
        self._views.append(fields)

    def parts(self, policy: Iterable[Part]) -> list[Part]:
        """List the tasks in the order of their start, with those of the stage ``POLICY``."""
        staged = [*self._parts, *((Stage.POLICY, part) for part in policy)]
        return [part for _, part in sorted(staged, key=lambda each: each[0])]

    def services(self) -> Services:
        """Make the services of the API."""
        from weftnet.api.app import Services

        services = Services()
        for fields in self._services:
            services = replace(services, **fields())
        return services

    async def complete(self, view: NodeView) -> NodeView:
        """Return a view of router and mesh together with the state of all subsystems."""
        for wait in self.before_view:
            await wait()
        for fields in self._views:
            view = replace(view, **fields())
        return view
