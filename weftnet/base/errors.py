"""The error classes that packages raise to each other.

The user can correct a ConfigError. The subclasses of ProtocolError say which end broke the
protocol, those of CryptoError why a sealed message was not accepted. PathError and PlatformError
carry the numbers that a caller needs to act.
"""

from __future__ import annotations

from errno import EACCES, EPERM


def first_error(raised: BaseException) -> BaseException:
    """Return the error itself, or the innermost first error of nested groups."""
    while isinstance(raised, BaseExceptionGroup):
        raised = raised.exceptions[0]
    return raised


class WeftError(Exception):
    """Base class of all errors that this program raises on purpose.

    Code decides by an error's class and attributes, never by its text.
    """

    #: Whether the cause is a lack of privilege.
    denied = False
    #: Whether the state store's own warning reports the cause, so that no other should.
    has_warning = False


class ConfigError(WeftError):
    """An error in the user's input; the message names the option and the remedy.

    The message stays on one line, even if the input that it quotes has line breaks.
    """

    def __str__(self) -> str:
        return "".join(
            char if char.isprintable() else char.encode("unicode_escape").decode("ascii")
            for char in super().__str__()
        )


class OptionError(ConfigError):
    """A ``problem`` with the value of one ``option``, which a pod reports by its variable."""

    def __init__(self, option: str, problem: str) -> None:
        super().__init__(f"{option}: {problem}")
        self.option = option
        self.problem = problem


class StartRefusedError(ConfigError):
    """A start that would lose a setting, or cannot work. The units do not retry after EX_CONFIG."""

    exit_code = 78


class WriteError(ConfigError):
    """A change that a file in the state directory did not take; a later attempt may succeed."""


class AccessDeniedError(ConfigError):
    """A file, socket or process that this user may not use."""

    denied = True


class ProtocolError(WeftError):
    """A breach of a wire protocol; the two subclasses say by which end."""


class LocalProtocolError(ProtocolError):
    """A breach of a wire protocol by this program: a bug."""


class RemoteProtocolError(ProtocolError):
    """A breach of a wire protocol by the other end: closes one connection, never the process."""


class NotAMemberError(RemoteProtocolError):
    """A host key that the member list lacks: the peer's, or with ``by_peer`` ours in its list.

    ``has_left``: the peer has given its key up, and is about to stop. ``revoked`` is the peer's
    name if it is that of a revoked host.
    """

    def __init__(
        self, message: str, *, by_peer: bool = False, has_left: bool = False, revoked: str = ""
    ) -> None:
        super().__init__(message)
        self.has_left = has_left
        self.revoked = revoked
        self.by_peer = by_peer


class CryptoError(WeftError):
    """An invalid key or sealed message; the text never holds key material."""


class DecryptError(CryptoError):
    """A sealed message that does not open: altered in transit, or sealed with another key."""


class NonceExhaustedError(CryptoError):
    """The end of a key's nonces: the connection needs a new key."""


class PasswordMismatchError(CryptoError):
    """A first sealed message that does not open: the two ends have different passwords."""


class PathError(WeftError):
    """A failure of the underlay path to a peer."""


class UnderlayError(PathError):
    """A failure to send, with the kernel's ``errno``."""

    def __init__(self, message: str, errno: int) -> None:
        super().__init__(message)
        self.errno = errno


class PlatformError(WeftError):
    """A refusal by the kernel or a tool: ``operation`` on ``subject`` gave ``errno`` (0: none)."""

    def __init__(self, operation: str, subject: str, reason: str, errno: int = 0) -> None:
        super().__init__(f"{operation} {subject}: {reason}")
        self.operation = operation
        self.subject = subject
        self.reason = reason
        self.errno = errno
        self.denied = errno in (EPERM, EACCES)


class CaptureError(PlatformError):
    """A TAP device or packet socket that cannot be opened or used."""


class NetlinkError(PlatformError):
    """A failed operation on a link, an address or a route."""


class CniError(WeftError):
    """An error that a CNI plugin returns to its runtime; see :mod:`cni.codes`.

    ``code`` is from the CNI specification or one of ours. ``message`` is one line, ``details`` may
    have any length.
    """

    def __init__(self, code: int, message: str, details: str = "") -> None:
        super().__init__(f"{message}: {details}" if details else message)
        self.code = code
        self.message = message
        self.details = details


class NftError(PlatformError):
    """A failed transaction or listing of the packet filter; none of its commands took effect."""


class AllocationError(WeftError):
    """A request that the address allocator cannot meet; the text is one line for the user."""


class RequestCancelledError(AllocationError):
    """A cancelled request: the caller left, the container died, or the allocator was shut down."""


class OutOfBoundsError(AllocationError):
    """A request for a subnet outside the address range."""


class ClaimConflictError(AllocationError):
    """A claim of an address that is allocated to another owner."""


class NotHeldError(AllocationError):
    """A request to free an address that is not allocated to this owner."""


class NoAddressError(AllocationError):
    """The end of the caller's deadline without an address; the text names the missing event."""


class PoolExhaustedError(NoAddressError):
    """The same, while every address of the subnet is in use, so that waiting does not help."""


class ShuttingDownError(NoAddressError):
    """A request to the allocator of a node that is stopping."""


class TakeOverRefusedError(AllocationError):
    """A refused take-over: the peer is alive, or its nickname is not unique."""


class NotStoredError(AllocationError):
    """A change that could not be stored and was undone; the text ends with the reason."""

    has_warning = True
