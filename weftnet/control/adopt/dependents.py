"""The report of what depends on the parts of Weave Net that are not replaced."""

from __future__ import annotations

import logging

import anyio.to_thread

from weftnet.control.options.node import ControlOptions
from weftnet.doctor.weave_docker import dependents
from weftnet.host.files import HostFiles

log = logging.getLogger(__name__)


def find_dependents(options: ControlOptions) -> list[str]:
    """Return a sentence for each finding, if the node replaces Weave Net. Blocking."""
    if not options.adopt or options.kubernetes:
        return []
    return dependents(HostFiles.of(options.host_root, options.proc_path))


async def log_dependents(options: ControlOptions) -> None:
    """Log the findings. The start must not wait for this: at boot, Docker waits for the node."""
    for line in await anyio.to_thread.run_sync(find_dependents, options, abandon_on_cancel=True):
        log.warning(line)
