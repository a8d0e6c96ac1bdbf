"""Encryption and decryption of the router's UDP datagrams: the Python interface to the C code.

To *seal* a datagram means to encrypt and authenticate it, and to *open* it means to verify and
decrypt it. Both are done for a whole batch of datagrams at a time.

The C datapath has one *forwarder* for each neighbour, identified by its index. The forwarder holds
that neighbour's cipher and key (:func:`set_key`), so a single :class:`SealedBox` serves all
neighbours. Several threads may use the box at once, provided that each has its own batches.

If a forwarder has no key, the datagrams to and from its neighbour stay unencrypted. This is the
case if the network does not use encryption, or if both ends trust each other's subnet.
"""

from __future__ import annotations

import msgspec

from weftnet.base.errors import CryptoError
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.renewal import Key
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath


class SealedBox:
    """Encrypts and decrypts whole batches, with one C call for each batch."""

    def __init__(self, datapath: Datapath) -> None:
        self._datapath = datapath

    def seal(self, batch: Batch) -> None:
        """Encrypt the batch's outgoing datagrams, except those for neighbours without a key.

        A datagram that cannot be encrypted is never sent unencrypted. It is removed from the batch,
        and a counter records the reason.
        """
        lib.wn_seal(self._datapath.c, batch.c)

    def open(self, batch: Batch) -> None:
        """Verify and decrypt the encrypted datagrams that the batch has received.

        Replayed datagrams and those that fail authentication are counted. They are skipped when the
        batch is decapsulated.
        """
        lib.wn_open(self._datapath.c, batch.c)


def set_key(
    datapath: Datapath,
    forwarder: int,
    cipher: Cipher,
    key: bytes,
    *,
    outbound: bool,
    former: int | None = None,
) -> None:
    """Encrypt the datagrams to and from a neighbour with this key from now on.

    ``outbound`` is true if this node dialled the neighbour. Setting the same key again changes
    nothing. To turn encryption off, pass ``Cipher.NONE`` and an empty key.

    If the connection replaces an earlier connection or direct path to the same neighbour, pass the
    forwarder that was used until now as ``former``. That is either ``forwarder`` itself, or the
    forwarder of the direct path; this call clears the latter. The former key stays valid until
    :meth:`Datapath.forget_former` is called, because the two ends never switch at the same instant.

    Raises:
        CryptoError: the forwarder is not configured, or any forwarder has used this key before.
            Reusing a key would repeat nonces, so the caller must make a new connection.
    """
    if cipher is not Cipher.NONE and len(key) != lib.WN_KEY_LEN:
        raise ValueError(f"a key cannot have {len(key)} bytes")
    before = lib.WN_FORWARDER_NONE if former is None else former
    code = lib.wn_forwarder_succeed(
        datapath.c, forwarder, before, cipher, key or ffi.NULL, outbound
    )
    if code == lib.WN_ERR_NOMEM:
        raise MemoryError("no memory for a session")
    if code != lib.WN_OK:
        raise CryptoError(f"forwarder {forwarder} is not set, or its key was used before")


def set_spare_key(datapath: Datapath, forwarder: int, key: Key | None) -> None:
    """Accept a neighbour's datagrams under a second, *spare* key too. None wipes the spare key.

    Raises:
        CryptoError: the neighbour's datagrams are unencrypted.
    """
    code = lib.wn_forwarder_set_spare_key(datapath.c, forwarder, key.c if key else ffi.NULL)
    if code == lib.WN_ERR_NOMEM:
        raise MemoryError("no memory for a session")
    if code != lib.WN_OK:
        raise CryptoError(f"forwarder {forwarder} has no key")


def swap_keys(datapath: Datapath, forwarder: int) -> None:
    """Send with the spare key from now on, and keep the current one as the spare.

    Raises:
        CryptoError: there is no spare key.
    """
    if lib.wn_forwarder_swap_keys(datapath.c, forwarder) != lib.WN_OK:
        raise CryptoError(f"forwarder {forwarder} has no spare key")


class Progress(msgspec.Struct, frozen=True):
    """The sequence numbers that have been used with a key, so that another process can continue.

    Datagrams with the "don't fragment" bit (``_df``) and without it (``_frag``) are numbered
    separately. ``next_*`` is the next number to send. ``heard_*`` is one more than the highest
    number that was received.
    """

    next_df: int
    next_frag: int
    heard_df: int
    heard_frag: int


def progress(datapath: Datapath, forwarder: int) -> Progress | None:
    """Return the sequence numbers of a neighbour's key; None if its datagrams are unencrypted."""
    info = ffi.new("wn_session_info *")
    if lib.wn_forwarder_get_session(datapath.c, forwarder, info) != lib.WN_OK or not info.cipher:
        return None
    return Progress(info.next_df, info.next_frag, info.heard_df, info.heard_frag)


def resume(datapath: Datapath, forwarder: int, at: Progress) -> None:
    """Continue with a neighbour's key at the sequence numbers where another process has stopped.

    Raises:
        CryptoError: the neighbour has no key, or this process has already used higher sequence
            numbers than those in ``at``.
    """
    info = ffi.new("wn_session_info *", msgspec.structs.asdict(at))
    if lib.wn_forwarder_resume(datapath.c, forwarder, info) != lib.WN_OK:
        raise CryptoError(f"forwarder {forwarder} has no key, or its sequence numbers are higher")


def put_records(
    datapath: Datapath, batch: Batch, forwarder: int, records: bytes, *, df: bool
) -> None:
    """Add one of this router's own datagrams, such as a heartbeat or a probe, to a batch.

    ``records`` is the datagram's content in wire format, without the leading name of the sender.
    Each record has the source peer, the destination peer, the length and the frame. The caller then
    seals and sends the batch as usual.

    Raises:
        ValueError: the forwarder does not exist, the records are too long, or the batch is full.
    """
    code = lib.wn_batch_put_message(datapath.c, batch.c, forwarder, int(df), records, len(records))
    if code != lib.WN_OK:
        raise ValueError(f"cannot add a message of {len(records)} bytes for forwarder {forwarder}")


def backend(cipher: Cipher) -> str:
    """Return the name of a cipher's implementation on this machine, for status and reports."""
    return bytes(ffi.string(lib.wn_cipher_backend(cipher))).decode("ascii")
