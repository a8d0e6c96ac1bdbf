"""Mutual TLS 1.3 between host keys, by pyOpenSSL with memory BIOs. Sans-IO.

Each end presents a self-signed certificate, of which only the public key counts: OpenSSL checks
that the peer holds the private key, and the caller decides whether that key is a member. Names,
dates and issuers are ignored, and no session is resumed.

TLS only opens a channel. Members send one message each inside it, and then continue with the
exporter's key (RFC 8446, section 7.5) and the ciphers of :mod:`weftnet.crypto`, which renew their
keys. So a session is fed record by record, and leaves the bytes after a message unread.

Import this module only once the node has a host key: the library takes about 18 MB.
Source of truth: docs/protocol/members.md#handshake.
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

#: Most bytes that a peer may send up to the end of its last message. A handshake has about 2,000.
RECEIVED_LEN_MAX: Final = 16 * 1024
_RECORD_HEAD_LEN: Final = 5
_LENGTH_LEN: Final = 2
#: RFC 5280's dates for a certificate without a period of validity.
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
    """One end of a session; the ``client`` has the first bytes to send."""

    def __init__(self, key: PrivateKey, *, client: bool) -> None:
        self._tls = SSL.Connection(_context(key))
        self._received = 0
        self._plain = b""
        self._out = b""
        #: The peer's public key, once it has proved that it holds the private one.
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
        """Return the bytes to write now; after an error they are the alert."""
        out, self._out = self._out, b""
        return out

    def receive(self, buffer: bytearray) -> bytes | None:
        """Take whole records out of ``buffer``; return the peer's next message once it is whole.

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
        """Send a message; only once :attr:`peer_key` is known."""
        self._tls.sendall(len(message).to_bytes(_LENGTH_LEN, "big") + message)
        self._collect()

    def export(self, purpose: str) -> bytes:
        """Return 32 bytes that only the two ends know, and that differ for each purpose."""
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
    """Return OpenSSL's last reason, out of a list of (library, function, reason)."""
    details = err.args[0] if err.args else None
    return (
        str(details[-1][-1]) if isinstance(details, list) and details else "the session has ended"
    )
