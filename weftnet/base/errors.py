"""The error classes that packages raise to each other.

A ConfigError is an error that the user can correct. The subclasses of ProtocolError say which end
broke the protocol. The subclasses of CryptoError say why an encrypted message was not accepted.
UnderlayError and PlatformError have the ``errno``, so that a caller can decide what to do.
"""

from __future__ import annotations

from errno import EACCES, EPERM


def first_error(raised: BaseException) -> BaseException:
    """Return the first error inside an exception group, however nested, or else ``raised``."""
    while isinstance(raised, BaseExceptionGroup):
        raised = raised.exceptions[0]
    return raised


class WeftError(Exception):
    """Base class of all errors that this program raises on purpose.

    Code decides by an error's class and attributes, never by its text.
    """

    #: Whether the cause is a lack of privilege.
    denied = False
    #: Whether the state store already has a status warning for the cause. If so, the code that
    #: catches the error should not add a second warning.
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
    """A ``problem`` with the value of one ``option``.

    The two are separate attributes, so that a node in a Kubernetes pod can name the environment
    variable instead of the option.
    """

    def __init__(self, option: str, problem: str) -> None:
        super().__init__(f"{option}: {problem}")
        self.option = option
        self.problem = problem


class StartRefusedError(ConfigError):
    """A refusal to start, because the node would lose a setting or could not work.

    The exit code is EX_CONFIG, after which the systemd unit does not restart the node.
    """

    exit_code = 78


class WriteError(ConfigError):
    """A failure to write a file in the state directory; a later attempt may succeed."""


class AccessDeniedError(ConfigError):
    """A file, socket or process that this user may not use."""

    denied = True


class ProtocolError(WeftError):
    """A breach of a wire protocol; the two subclasses say by which end."""


class LocalProtocolError(ProtocolError):
    """A breach of a wire protocol by this program: a bug."""


class RemoteProtocolError(ProtocolError):
    """A breach of a wire protocol by the other end. It ends one connection, never the process."""


class NotAMemberError(RemoteProtocolError):
    """A host key that is not in the member list.

    Normally the peer's key is missing from our list. With ``by_peer``, our key is missing from the
    peer's list. ``has_left`` means that the peer has given up its key and is about to stop. If the
    peer is a revoked host, ``revoked`` is its name.
    """

    def __init__(
        self, message: str, *, by_peer: bool = False, has_left: bool = False, revoked: str = ""
    ) -> None:
        super().__init__(message)
        self.has_left = has_left
        self.revoked = revoked
        self.by_peer = by_peer


class CryptoError(WeftError):
    """An invalid key or encrypted message. The error's text never contains key material."""


class DecryptError(CryptoError):
    """A message that fails to decrypt: it was altered in transit, or encrypted with another key."""


class NonceExhaustedError(CryptoError):
    """A key whose nonces are used up, so that the connection needs a new key."""


class PasswordMismatchError(CryptoError):
    """A connection whose first message fails to decrypt: the two ends have different passwords."""


class PathError(WeftError):
    """A failure of the underlay path to a peer."""


class UnderlayError(PathError):
    """A failure to send, with the kernel's ``errno``."""

    def __init__(self, message: str, errno: int) -> None:
        super().__init__(message)
        self.errno = errno


class PlatformError(WeftError):
    """A failure of the kernel or of an external tool to do ``operation`` on ``subject``.

    ``errno`` is 0 if the failure has no error number.
    """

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
    """A request that got no address before its deadline; the text says what it was waiting for."""


class PoolExhaustedError(NoAddressError):
    """A request that got no address because the whole subnet is in use, so waiting is useless."""


class ShuttingDownError(NoAddressError):
    """A request to the allocator of a node that is stopping."""


class TakeOverRefusedError(AllocationError):
    """A refusal to reclaim addresses: their peer is alive, or its nickname is not unique."""


class NotStoredError(AllocationError):
    """A change that could not be stored and was undone; the text ends with the reason."""

    has_warning = True
