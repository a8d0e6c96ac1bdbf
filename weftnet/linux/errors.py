"""Errors of attaching a container, one class for each reason that callers handle differently.

Any other error from the kernel is a plain :class:`weftnet.base.errors.NetlinkError`.
"""

from __future__ import annotations

import errno
from typing import Final

from weftnet.base.errors import ConfigError, PlatformError

#: The reason for EAGAIN from clone(2), whose own text does not name the cause.
NO_TASK: Final = "the host can start no further process or thread; see pids.max and TasksMax="
_SHORTAGES: Final = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE)


def lacks_resources(error: BaseException) -> bool:
    """Return whether the host was short of tasks, memory or files, so that a retry may succeed."""
    return isinstance(error, PlatformError) and error.errno in _SHORTAGES


class NetnsError(ConfigError):
    """A path or name that does not lead to a network namespace that a container could have."""


class NetnsGoneError(PlatformError):
    """A missing network namespace, or a missing process whose namespace was asked for."""


class BridgeMissingError(PlatformError):
    """A bridge that does not exist."""


class InterfaceExistsError(PlatformError):
    """An existing interface of the wanted name that was not created for this container."""
