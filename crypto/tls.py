"""Mutual authentication of two hosts by TLS 1.3 with their Ed25519 host keys. Sans-IO.

The module uses pyOpenSSL with memory BIOs, so the caller does all reading and writing.

Each end presents a self-signed certificate. Only the public key in the certificate matters: names,
dates and issuers are ignored. OpenSSL checks that the peer holds the matching private key. The
caller then decides whether that key belongs to a member of the network. Sessions are never resumed.

Two members use TLS only to set up a connection. Each sends one message inside the TLS session. Then
both export a key from the session (RFC 8446, section 7.5), and continue without TLS: they use the
other ciphers of :mod:`weftnet.crypto`, whose keys can be renewed. The bytes that follow the peer's
message may therefore not be TLS records. For this reason :class:`TlsSession` consumes its input
one record at a time, and stops at the end of a message.

Import this module only if the node has a host key, because the TLS library takes about 18 MB.

Ref: docs/protocol/members.md#handshake.
"""

from __future__ import annotations

import datetime as dt
import functools
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from OpenSSL import SSL

from weftnet.base.errors import RemoteProtocolError
from weftnet.crypto.host_key import KEY_LEN, PrivateKey

#: Maximum number of bytes that a peer may send in one TLS session, including its messages.
#: A handshake takes about 2,000 bytes.
RECEIVED_LEN_MAX: Final = 16 * 1024
_RECORD_HEAD_LEN: Final = 5
_LENGTH_LEN: Final = 2
#: Start and end of validity for a certificate that never expires (RFC 5280).
_EVER: Final = (
    dt.datetime(1970, 1, 1, tzinfo=dt.UTC),
    dt.datetime(9999, 12, 31, 23, 59, 59, tzinfo=dt.UTC),
)


@functools.lru_cache(maxsize=16)
def _context(key: PrivateKey) -> SSL.Context:
    private = Ed25519PrivateKey.from_private_bytes(key.seed)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "weft")])
    certificate = x509.CertificateBuilder(name, name, private.public_key(), 1, *_EVER)
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(SSL.TLS1_3_VERSION)
    context.set_options(SSL.OP_NO_TICKET)
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    context.use_certificate(certificate.sign(private, None))
    context.use_privatekey(private)
    context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, lambda *_: True)
    return context


class TlsSession:
    """One end of a TLS session. If ``client`` is true, this end sends first."""

    def __init__(self, key: PrivateKey, *, client: bool) -> None:
        self._tls = SSL.Connection(_context(key))
        self._received = 0
        self._plain = b""
        self._out = b""
        #: The peer's public key. It is empty until the peer has proved that it has the private key.
        self.peer_key = b""
        if client:
            self._tls.set_connect_state()
            self._advance()
        else:
            self._tls.set_accept_state()

    @property
    def has_bytes(self) -> bool:
        """True if :meth:`bytes_to_send` has something to return."""
        return bool(self._out)

    def bytes_to_send(self) -> bytes:
        """Return the bytes that must be sent to the peer now. After an error, this is the alert."""
        out, self._out = self._out, b""
        return out

    def receive(self, buffer: bytearray) -> bytes | None:
        """Consume complete TLS records from ``buffer``, up to the end of the peer's next message.

        Return that message, or None if it is not complete yet.

        Raises:
            RemoteProtocolError: the handshake has failed, or the peer has sent too much.
        """
        while len(buffer) >= _RECORD_HEAD_LEN:
            length = _RECORD_HEAD_LEN + int.from_bytes(buffer[3:_RECORD_HEAD_LEN], "big")
            if self._received + length > RECEIVED_LEN_MAX:
                raise RemoteProtocolError(f"TLS: more than {RECEIVED_LEN_MAX} bytes of handshake")
            if len(buffer) < length:
                break
            self._received += length
            self._tls.bio_write(bytes(buffer[:length]))
            del buffer[:length]
            self._advance()
            end = _LENGTH_LEN + int.from_bytes(self._plain[:_LENGTH_LEN], "big")
            if len(self._plain) >= end:
                message, self._plain = self._plain[_LENGTH_LEN:end], self._plain[end:]
                return message
        return None

    def send(self, message: bytes) -> None:
        """Encrypt a message for :meth:`bytes_to_send`. Call this only once ``peer_key`` is set."""
        self._tls.sendall(len(message).to_bytes(_LENGTH_LEN, "big") + message)
        self._collect()

    def export(self, purpose: str) -> bytes:
        """Derive a 32-byte secret that only the two ends know. It differs for each ``purpose``."""
        label = f"EXPORTER-weftnet-{purpose}".encode()
        return bytes(self._tls.export_keying_material(label, KEY_LEN))

    def _advance(self) -> None:
        try:
            if not self.peer_key:
                self._tls.do_handshake()
                self.peer_key = self._certified_key()
            while True:
                self._plain += self._tls.recv(RECEIVED_LEN_MAX)
        except SSL.WantReadError:
            pass
        except SSL.Error as err:
            raise RemoteProtocolError(f"TLS: {_reason(err)}") from err
        finally:
            self._collect()

    def _certified_key(self) -> bytes:
        try:
            certificate = self._tls.get_peer_certificate(as_cryptography=True)
            key = certificate and certificate.public_key()
        except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as err:
            raise RemoteProtocolError("TLS: the peer's certificate is malformed") from err
        if not isinstance(key, Ed25519PublicKey):
            raise RemoteProtocolError("TLS: the peer's key is not an Ed25519 key")
        return key.public_bytes_raw()

    def _collect(self) -> None:
        try:
            while True:
                self._out += self._tls.bio_read(RECEIVED_LEN_MAX)
        except SSL.WantReadError:
            pass


def _reason(err: SSL.Error) -> str:
    """Return the last reason in OpenSSL's error queue, a list of (library, function, reason)."""
    details = err.args[0] if err.args else None
    return (
        str(details[-1][-1]) if isinstance(details, list) and details else "the session has ended"
    )
