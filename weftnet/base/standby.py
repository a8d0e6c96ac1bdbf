"""Standby: a process that is started early, imports its modules, and waits until it is needed.

The parent sets the variable :data:`STANDBY` and gives the process a pipe as standard input. When
the parent closes the pipe, the process goes on. This saves most of the start of control and router,
which is the import of their modules.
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
_ASK_AGAIN_S: Final = 2.0

log = logging.getLogger(__name__)


def wait_for_turn(obstacle: Callable[[], str] = str) -> bool:
    """Wait until the parent closes standard input; return True.

    A process that was not started as a standby does not wait: the result is False. While
    ``obstacle`` returns a reason, the process does not tell its parent that it is prepared.
    """
    if os.environ.pop(STANDBY, "") != "1":
        return False
    told = ""
    while reason := obstacle():
        if reason != told:
            log.info("not standing by yet", extra=kv(reason=reason))
        told = reason
        if select.select([0], [], [], _ASK_AGAIN_S)[0]:
            return True
    Notifier().send(**{PREPARED: 1})
    while os.read(0, 64):
        pass
    return True
