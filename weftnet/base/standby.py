"""Standby: a process that is started early, imports its modules, and waits until it is needed.

The parent sets the variable :data:`STANDBY` and gives the process a pipe as standard input. When
the parent closes the pipe, the process continues. This saves most of the start of control and
router, which is the import of their modules.
"""

from __future__ import annotations

import logging
import os
import select
from collections.abc import Callable
from typing import Final

from weftnet.base.log import kv
from weftnet.base.sdnotify import Notifier

STANDBY: Final = "WEFT_STANDBY"
#: The variable that the process sends by sd_notify once its modules are imported.
PREPARED: Final = "X_WEFT_PREPARED"
_POLL_S: Final = 2.0

log = logging.getLogger(__name__)


def wait_for_activation(blocker: Callable[[], str] = str) -> bool:
    """Wait until the parent closes standard input; return True.

    A process that was not started as a standby does not wait: the result is False. While
    ``blocker`` returns a reason, the process does not report that it is prepared.
    """
    if os.environ.pop(STANDBY, "") != "1":
        return False
    logged = ""
    while reason := blocker():
        if reason != logged:
            log.info("not standing by yet", extra=kv(reason=reason))
        logged = reason
        if select.select([0], [], [], _POLL_S)[0]:
            return True
    Notifier().send(**{PREPARED: 1})
    while os.read(0, 64):
        pass
    return True
