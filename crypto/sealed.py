"""Encryption and decryption of whole batches, each neighbour's datagrams under its own key.

One :class:`SealedBox` serves all neighbours, whatever their ciphers, because the datapath's
forwarders hold the keys (:func:`set_key`). Datagrams of a neighbour without a key stay unencrypted:
there is no password, or both sides trust each other's subnet. Any number of threads may use the
box, each on its own batches.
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
        """Seal the batch's messages for neighbours that have a key.

        A message that cannot be sealed is removed from the batch and counted by its reason. None
        of these is sent unencrypted.
        """
        lib.wn_seal(self._datapath.c, batch.c)

    def open(self, batch: Batch) -> None:
        """Open the batch's sealed datagrams.

        Datagrams that fail authentication, and replays, are counted; decapsulation skips them.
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
    """Protect a neighbour's datagrams with this key from now on.

    ``outbound`` is true if this node dialled the neighbour. Setting the same key again changes
    nothing. ``Cipher.NONE`` with an empty key leaves the datagrams unencrypted from now on.

    ``former`` is this forwarder, or that of the neighbour's direct path, which then ends. Its key
    stays valid until :meth:`Datapath.forget_former`: the two ends never change at the same instant.

    Raises:
        CryptoError: the forwarder is not set, or some forwarder has used the key before. Nonces
            would then repeat, so the connection has to be made again.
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
    """Accept a neighbour's datagrams under a second key; None wipes that key.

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
    """The state of a key's use: the next sequence number to send and to receive, by channel."""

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
    """Continue with a neighbour's key where another process has stopped using it.

    Raises:
        CryptoError: the neighbour has no key, or this process has already passed the numbers in
            ``at``.
    """
    info = ffi.new("wn_session_info *", msgspec.structs.asdict(at))
    if lib.wn_forwarder_resume(datapath.c, forwarder, info) != lib.WN_OK:
        raise CryptoError(f"forwarder {forwarder} has no key, or its sequence numbers are higher")


def put_records(
    datapath: Datapath, batch: Batch, forwarder: int, records: bytes, *, df: bool
) -> None:
    """Add a datagram that this router itself sends (a heartbeat, a probe) to the batch's messages.

    ``records`` have their form on the wire (src peer, dst peer, length, frame, repeated), without
    the sender's name. The batch then goes through ``seal`` and is sent like any other.

    Raises:
        ValueError: the forwarder does not exist, the records are too long, or the batch is full.
    """
    code = lib.wn_batch_put_message(datapath.c, batch.c, forwarder, int(df), records, len(records))
    if code != lib.WN_OK:
        raise ValueError(f"cannot add a message of {len(records)} bytes for forwarder {forwarder}")


def backend(cipher: Cipher) -> str:
    """Return the name of a cipher's implementation on this machine, for status and reports."""
    return bytes(ffi.string(lib.wn_cipher_backend(cipher))).decode("ascii")
