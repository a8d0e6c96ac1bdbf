"""The introduction that opens a mesh connection: version, encryption and features. Sans-IO.

    both ends at once      "weave" min max                       7 bytes
    then, version 2        00                                    no password
                           01 <public key>                       1 + 32 bytes
    then, framed           feature map (gob), sealed as message 0 if encrypted

    or, version 3          TLS between host keys (:mod:`weftnet.mesh.connection.key_handshake`)
    then, framed           feature map (gob), sealed as message 0 with the exporter's key

Both ends write each part before they read the other end's part, or they would deadlock. Version 1,
whose introduction is not authenticated, is refused.

During a password rotation, a router has both a new and an old password. It waits for the peer's
features, and continues with the password that decrypts them. Two such routers would wait for each
other. So each *marks* its public key by setting the highest bit, which X25519 ignores. If both keys
are marked, the dialer sends its features first, with the new password.

Until its introduction is checked, a peer can make this node buffer no more than a header, a key and
one frame of FEATURES_LEN_MAX.

Ref: docs/protocol/mesh.md#handshake, vectors ``handshake.json`` (the error texts are Weave Net's).
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from weftnet.base.errors import (
    CryptoError,
    NotAMemberError,
    PasswordMismatchError,
    RemoteProtocolError,
)
from weftnet.base.go import gob
from weftnet.crypto.ciphers import transcript
from weftnet.crypto.handshake import KEY_LEN, KeyPair, session_key
from weftnet.crypto.tcp import TcpOpener, TcpSealer
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.framing import (
    BODY_LEN_MAX,
    FrameReader,
    PlainOpener,
    PlainSealer,
    frame,
)
from weftnet.mesh.connection.key_handshake import Hello, KeyHandshake, Roster

MAGIC: Final = b"weave"
HEADER_LEN: Final = 7
#: The version of Weave Net, and of Weftnet without host keys.
VERSION_KEYLESS: Final = 2
VERSION_KEYS: Final = 3
FEATURES_LEN_MAX: Final = 64 * 1024
OTHER_PASSWORD: Final = "Unable to decrypt TCP msg (other password?)"


class Sealer(Protocol):
    """The encryption of messages to the other end."""

    def seal(self, message: bytes, /) -> bytes:
        """Seal the next message."""
        ...


class Opener(Protocol):
    """The decryption of messages from the other end."""

    def open(self, box: bytes, /) -> bytes:
        """Open the next sealed message."""
        ...


@dataclass(slots=True, frozen=True)
class IntroDone:
    """The result of an introduction: the other end's features, and the state for the messages.

    ``key`` is the session key, or None without encryption. ``transcript`` is the digest of both
    ends' keys and features (:func:`weftnet.crypto.ciphers.transcript`); it is empty without
    encryption. With host keys, ``key`` and ``transcript`` come from TLS, and ``peer_key`` is the
    peer's public key. ``old_password`` is True if the peer has only the old one of this node's two
    passwords. ``frames`` continues reading where the introduction ended.
    """

    features: Features
    key: bytes | None = field(repr=False)
    transcript: bytes
    sealer: Sealer
    opener: Opener
    frames: FrameReader
    old_password: bool = False
    peer_key: bytes = b""


class KeyTerms(NamedTuple):
    """What version 3 needs: the member list, and our features for an encrypted connection."""

    roster: Roster
    features: Features


class IntroState(enum.Enum):
    """The part of the other end's introduction that is expected next."""

    HEADER = enum.auto()
    FLAG = enum.auto()
    KEY = enum.auto()
    TLS = enum.auto()
    #: Nothing is expected: the other end waits for the response to its request to join.
    JOINING = enum.auto()
    FEATURES = enum.auto()
    DONE = enum.auto()


def encode_header(version_min: int, version_max: int) -> bytes:
    """Encode the 7 bytes that open a connection."""
    return MAGIC + bytes((version_min, version_max))


def choose_version(ours: tuple[int, int], header: bytes) -> int:
    """Return the highest version that both ends speak; ``ours`` is the range (min, max).

    Raises:
        NotAMemberError: one end requires host keys, and the other has none.
        RemoteProtocolError: the other end speaks another protocol, or no version in common.
    """
    if header[: len(MAGIC)] != MAGIC:
        raise RemoteProtocolError(
            f"remote protocol header not recognised: {_octets(header[: len(MAGIC)])}"
        )
    theirs = (header[5], header[6])
    version = min(ours[1], theirs[1])
    if version < max(ours[0], theirs[0]):
        if ours[0] == VERSION_KEYS > theirs[1]:
            raise NotAMemberError("the peer has no host key")
        if theirs[0] == theirs[1] == VERSION_KEYS > ours[1]:
            raise NotAMemberError("the peer requires a host key", by_peer=True)
        raise RemoteProtocolError(
            f"remote version range [{theirs[0]},{theirs[1]}] is incompatible with ours "
            f"[{ours[0]},{ours[1]}]"
        )
    return version


def _octets(data: bytes) -> str:
    return f"[{' '.join(str(octet) for octet in data)}]"


class Intro:
    """Our side of one introduction.

    ``features`` are our own. Without a ``password`` or host keys, nothing is encrypted.
    ``old_password`` is accepted as well. Without ``keys``, a new key pair is made. ``versions`` are
    the lowest and the highest version that we speak. ``key_terms`` are needed if these include 3.

    As the dialer, we send our features only if the other end has the feature ``required``. An end
    that lacks it would accept a connection that we cannot use, and might drop a good one for it.
    """

    def __init__(
        self,
        features: Features,
        *,
        outbound: bool,
        password: bytes | None = None,
        old_password: bytes | None = None,
        keys: KeyPair | None = None,
        versions: tuple[int, int] = (VERSION_KEYLESS, VERSION_KEYLESS),
        required: str = "",
        key_terms: KeyTerms | None = None,
    ) -> None:
        self._key_terms = key_terms
        self._handshake: KeyHandshake | None = None
        #: The other end's message inside TLS, and its host key.
        self.hello: Hello | None = None
        self.peer_key = b""
        #: True once the other end has asked to join.
        self.is_joining = False
        #: The version that both ends speak; 0 before the header.
        self.version = 0
        self._tls_transcript = b""
        self._required = required if outbound else ""
        self._features = features
        self._versions = versions
        self._outbound = outbound
        self._password = password or None
        self._old_password = (password and old_password) or None
        self._used_old = False
        self._keys = keys
        self._buffer = bytearray()
        self._frames = FrameReader(FEATURES_LEN_MAX)
        self._sealer: Sealer = PlainSealer()
        self._opener: Opener = PlainOpener()
        self._key: bytes | None = None
        self._their_public = b""
        self._feature_message = b""
        self._out = bytearray(encode_header(*versions))
        self.state = IntroState.HEADER

    @property
    def has_bytes(self) -> bool:
        """True if :meth:`bytes_to_send` has something to return."""
        return bool(self._out)

    @property
    def passwords(self) -> tuple[bytes, ...]:
        """The accepted passwords, the new one first."""
        return tuple(each for each in (self._password, self._old_password) if each)

    @property
    def features(self) -> Features:
        """Our own features, which depend on the version."""
        return self._features

    def bytes_to_send(self) -> bytes:
        """Return the bytes to write now; the header comes first."""
        out = bytes(self._out)
        self._out.clear()
        return out

    def receive(self, data: bytes) -> IntroDone | None:
        """Process bytes from the other end; return the result once the introduction is complete.

        Raises:
            RemoteProtocolError, CryptoError: the connection must be closed. The caller may first
                send the rest of :meth:`bytes_to_send`.
        """
        self._buffer += data
        self._advance()
        if self.state is not IntroState.FEATURES:
            return None
        self._frames.feed(self._take(len(self._buffer)))
        return self._read_features()

    def _advance(self) -> None:
        """Process the parts before the features, as far as they have arrived."""
        if self.state is IntroState.HEADER and len(self._buffer) >= HEADER_LEN:
            self.version = choose_version(self._versions, self._take(HEADER_LEN))
            if self.version == VERSION_KEYS:
                self._begin_tls()
            else:
                self._send_flag()
        if self.state is IntroState.TLS:
            self._continue_tls()
        if self.state is IntroState.JOINING and self._buffer:
            raise RemoteProtocolError("peer sent more than its request to join")
        if self.state is IntroState.FLAG and self._buffer:
            self._check_flag(self._take(1)[0])
        if self.state is IntroState.KEY and len(self._buffer) >= KEY_LEN:
            self._agree(self._take(KEY_LEN))

    def end_of_stream(self) -> RemoteProtocolError | PasswordMismatchError:
        """Return the error that an end of the stream means in the present state."""
        have = bytes(self._buffer)
        if self.state is IntroState.HEADER:
            if not have:
                return RemoteProtocolError("failed to receive remote protocol header: EOF")
            return RemoteProtocolError(
                f"received incomplete remote protocol header ({len(have)} octets instead of "
                f"{HEADER_LEN}): {_octets(have)}; error: unexpected EOF"
            )
        if self.state is IntroState.FEATURES and self._their_public:
            return PasswordMismatchError("EOF (closed before the peer's features: other password?)")
        if self.state is IntroState.FEATURES and self.peer_key:
            return RemoteProtocolError("EOF (closed before the peer's features: key not listed?)")
        return RemoteProtocolError("EOF")

    def respond_to_join(self, response: Hello) -> None:
        """Send the response to a request to join; a further request may follow."""
        assert self._handshake is not None
        self.state = IntroState.TLS
        self._handshake.tls.send(response.encode())
        self._out += self._handshake.tls.bytes_to_send()

    def _begin_tls(self) -> None:
        if self._key_terms is None:
            raise AssertionError("version 3 was offered without a member list")
        roster, self._features = self._key_terms
        self._password = self._old_password = None
        self._handshake = KeyHandshake(roster, self._features.name, outbound=self._outbound)
        self.state = IntroState.TLS

    def _continue_tls(self) -> None:
        assert self._handshake is not None
        tls = self._handshake.tls
        try:
            self.hello = self._handshake.receive(self._buffer)
        finally:
            self._out += tls.bytes_to_send()
        if self.hello is None:
            return
        self.peer_key = tls.peer_key
        if self.hello.is_request:
            self.state, self.is_joining = IntroState.JOINING, True
            return
        if self.is_joining:
            raise RemoteProtocolError("peer sent a greeting after its request to join")
        self._handshake = None
        self._tls_transcript = tls.export("transcript")
        self._use_key(tls.export("session"))
        if self._required:
            self.state = IntroState.FEATURES
        else:
            self._send_features()

    def _take(self, length: int) -> bytes:
        taken = bytes(self._buffer[:length])
        del self._buffer[:length]
        return taken

    def _send_flag(self) -> None:
        public = self._public()
        self._out += b"\0" if public is None else b"\1" + public
        self.state = IntroState.FLAG

    def _public(self) -> bytes | None:
        """Return our public key; None without a password."""
        if self._password is None:
            return None
        self._keys = self._keys or KeyPair.generate()
        return _marked(self._keys.public) if self._old_password else self._keys.public

    def _check_flag(self, flag: int) -> None:
        if flag > 1:
            raise RemoteProtocolError(f"Bad encryption flag {flag}")
        if flag and self._password is None:
            raise PasswordMismatchError(
                "no password specificed, but peer requested an encrypted connection"
            )
        if not flag and self._password is not None:
            raise PasswordMismatchError(
                "password specified, but peer requested an unencrypted connection"
            )
        if flag:
            self.state = IntroState.KEY
        elif self._required:
            self.state = IntroState.FEATURES
        else:
            self._send_features()

    def _agree(self, their_public: bytes) -> None:
        self._derive(their_public, self._password)
        waits_for_us = self._outbound and _marked(their_public) == their_public
        if (self._old_password is None and not self._required) or waits_for_us:
            self._send_features()
        else:
            self.state = IntroState.FEATURES

    def _derive(self, their_public: bytes, password: bytes | None) -> None:
        if self._keys is None or password is None:
            raise AssertionError("a key was awaited without a password")
        if _marked(their_public) == _marked(self._keys.public):
            raise RemoteProtocolError("peer reflected our public key")
        self._their_public = their_public
        self._use_key(session_key(self._keys.private, their_public, password))

    def _use_key(self, key: bytes) -> None:
        self._key = key
        self._sealer = TcpSealer(key, self._outbound)
        self._opener = TcpOpener(key, self._outbound)

    def _send_features(self) -> None:
        self._feature_message = gob.string_map_stream(self._features.to_map())
        self._out += frame(self._sealer.seal(self._feature_message))
        self.state = IntroState.FEATURES

    def _read_features(self) -> IntroDone | None:
        body = self._frames.next_body()
        if body is None:
            return None
        message = self._open_features(body)
        if not self._feature_message and not self._required:
            self._send_features()
        features = Features.from_map(gob.string_map(gob.Decoder(message).next()))
        if self.hello is not None and features.name.octets != self.hello.name:
            raise NotAMemberError(f"the peer's key is not listed with the name {features.name}")
        if not self._feature_message and self._required in features.extra:
            self._send_features()
        self._frames.limit = BODY_LEN_MAX
        self.state = IntroState.DONE
        digest = self._transcript(message)
        return IntroDone(
            features,
            self._take_key(),
            digest,
            self._sealer,
            self._opener,
            self._frames,
            old_password=self._used_old,
            peer_key=self.peer_key,
        )

    def _open_features(self, body: bytes) -> bytes:
        try:
            return self._opener.open(body)
        except CryptoError as err:
            if self.peer_key:
                raise
            if self._old_password is None or self._feature_message:
                raise PasswordMismatchError(OTHER_PASSWORD) from err
        self._used_old = True
        self._derive(self._their_public, self._old_password)
        try:
            return self._opener.open(body)
        except CryptoError as err:
            raise PasswordMismatchError(OTHER_PASSWORD) from err

    def _take_key(self) -> bytes | None:
        """Return the session key, and forget both it and the private key it was derived from."""
        key, self._key, self._keys = self._key, None, None
        return key

    def _transcript(self, their_message: bytes) -> bytes:
        ours, theirs = self._public(), self._their_public
        if ours is None:
            return self._tls_transcript
        if self._outbound:
            return transcript(ours, theirs, self._feature_message, their_message)
        return transcript(theirs, ours, their_message, self._feature_message)


def _marked(public: bytes) -> bytes:
    """Return a public key with the bit set that X25519 ignores."""
    return public[:-1] + bytes((public[-1] | 0x80,))
