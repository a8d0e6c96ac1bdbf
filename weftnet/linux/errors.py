"""This module defines the errors that can occur when a container is attached.

Each cause that callers handle differently has its own class. Any other error from the kernel is a
plain :class:`weftnet.base.errors.NetlinkError`.
"""

from __future__ import annotations

import errno
from typing import Final

from weftnet.base.errors import ConfigError, PlatformError

#: The message for EAGAIN from clone(2). The standard text of EAGAIN does not name the cause.
NO_TASK: Final = "the host can start no further process or thread; see pids.max and TasksMax="
_SHORTAGES: Final = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.EXFULL)


def lacks_resources(error: BaseException) -> bool:
    """Return whether the host lacked tasks, memory, files or bridge ports, so a retry may work."""
    return isinstance(error, PlatformError) and error.errno in _SHORTAGES


class NetnsError(ConfigError):
    """A path or name does not refer to a network namespace that a container could have."""


class NetnsGoneError(PlatformError):
    """The network namespace, or the process whose namespace was requested, does not exist."""


class BridgeMissingError(PlatformError):
    """The bridge does not exist."""


class InterfaceExistsError(PlatformError):
    """An interface with the requested name exists, but was not created for this container."""
