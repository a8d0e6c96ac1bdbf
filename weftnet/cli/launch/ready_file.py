"""Maintains the file of ``--ready-file``, which shows a readiness probe that the node is ready."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio

from weftnet.base.log import kv

#: Time for which a former standby still counts as ready while it takes over.
_TAKE_OVER_S: Final = 10.0
_STARTING: Final = "control is starting"

log = logging.getLogger(__name__)


class ReadyFile:
    """The file for a pod's readiness probe: ``path``, if given, exists while the node is ready.

    With ``serves_pods``, a forwarding router is not enough: control must also have reported
    once that it has no fault. Faults that control reports later are ignored, even after
    control has restarted. Otherwise a fault that all nodes share would make Kubernetes replace
    all pods at once. The reason why the pod is not ready is in a second file, ``path`` with
    the suffix ``.reason``.

    A failed write is repeated at the next keep-alive of a child.
    """

    def __init__(self, path: Path | None, *, serves_pods: bool) -> None:
        self._path = path
        self._serves_pods = serves_pods
        self._stands_by = self._forwards = False
        self._fault = _STARTING if serves_pods else ""
        self._has_served = False
        self._hung: set[str] = set()
        self._is_stale = False

    def reset(self) -> None:
        """Remove the file. The supervisor calls this when it starts and when it ends."""
        self._stands_by = self._forwards = False
        self._write()

    def stand_by(self) -> None:
        """Count the node as ready, since it can take over."""
        self._stands_by = True
        self._fault = _STARTING if self._serves_pods else ""
        self._write()

    async def take_over(self) -> None:
        """Stop counting the node as a ready standby, once it has had time to take over."""
        await anyio.sleep(_TAKE_OVER_S)
        if self._stands_by:
            self._stands_by = False
            self._write()

    def set_forwarding(self, forwards: bool) -> None:
        """Record whether the router forwards."""
        self._forwards = forwards
        self._write()

    def set_fault(self, fault: str) -> None:
        """Record why pods are not served; "" if they are."""
        self._has_served |= not fault
        self._fault = "" if self._has_served else fault
        self._write()

    def control_died(self) -> None:
        """Record that no pod can start until control is back."""
        if self._serves_pods:
            self._fault = _STARTING
            self._write()

    def hangs(self, child: str) -> None:
        """Record that a child hangs. The node is not ready until it or its replacement responds."""
        self._hung.add(child)
        self._write()

    def responds(self, child: str) -> None:
        """Record a keep-alive of a child."""
        if child in self._hung or self._is_stale:
            self._hung.discard(child)
            self._write()

    def _write(self) -> None:
        reason = self._fault or ("" if self._forwards else "the router does not run")
        if not reason:
            self._stands_by = False
        if self._hung:
            reason = f"the {min(self._hung)} process hangs"
        elif self._stands_by:
            reason = ""
        if self._path is None:
            return
        if reason and self._serves_pods:
            with suppress(OSError):
                Path(f"{self._path}.reason").write_text(f"{reason}\n", encoding="utf-8")
        was_stale, self._is_stale = self._is_stale, False
        try:
            if reason:
                self._path.unlink(missing_ok=True)
            else:
                self._path.touch()
        except OSError as err:
            self._is_stale = True
            if not was_stale:
                log.warning("cannot update the ready file", extra=kv(err=err))
