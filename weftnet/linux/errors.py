"""Errors of attaching a container, one class for each reason that callers handle differently.

Any other error from the kernel is a plain :class:`weftnet.base.errors.NetlinkError`.
"""

from __future__ import annotations

from weftnet.base.errors import ConfigError, PlatformError


class NetnsError(ConfigError):
    """A path or name that does not lead to a network namespace that a container could have."""


class NetnsGoneError(PlatformError):
    """A missing network namespace, or a missing process whose namespace was asked for."""


class BridgeMissingError(PlatformError):
    """A bridge that does not exist."""


class InterfaceExistsError(PlatformError):
    """An existing interface of the wanted name that was not created for this container."""
