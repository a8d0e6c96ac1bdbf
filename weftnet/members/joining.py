"""The side of the host that joins by a token. Every function blocks.

It dials all of the inviter's addresses at once, and sends the secret only to an end that has proved
the token's key. A host that is a member already gets its credentials again and uses up nothing, so
a launch with a token can be repeated.

Source of truth: docs/protocol/members.md#joining.
"""

from __future__ import annotations

import errno
import os
import selectors
import socket
import time
from collections.abc import Generator
from contextlib import closing
from typing import Final, NamedTuple

from weftnet.base.errors import ConfigError, NotAMemberError, RemoteProtocolError
from weftnet.base.ip import Family, join_host_port
from weftnet.base.names import PeerName
from weftnet.crypto.host_key import PrivateKey
from weftnet.members import storage
from weftnet.members.member_list import MemberList
from weftnet.members.records import InvalidRecordError
from weftnet.members.roster import CLONED, read_credentials
from weftnet.members.storage import Stored
from weftnet.members.tokens import Token
from weftnet.mesh.connection.intro import HEADER_LEN, VERSION_KEYS, choose_version, encode_header
from weftnet.mesh.connection.key_handshake import Hello, new_session
from weftnet.mesh.listener import new_socket
from weftnet.mesh.transport import error_text
from weftnet.state.key_files import KeyFiles

#: The time for the dials, and that for the exchange with one address.
TIMEOUT_S: Final = 10.0
_VERSIONS: Final = VERSION_KEYS, VERSION_KEYS


class InviterUnreachableError(ConfigError):
    """A token whose inviter does not respond at any of its addresses."""


class Newcomer(NamedTuple):
    """The host that joins. ``source`` is the address to dial from, "" for any."""

    name: PeerName
    nick: str
    source: str = ""


def join(
    token: Token, newcomer: Newcomer, files: KeyFiles, known: Stored | None
) -> tuple[Stored, tuple[str, int]]:
    """Join the inviter's network; return the new state, and the address that has responded.

    ``known`` is the state so far. The key is stored, the list is not.

    Raises:
        InviterUnreachableError: no address leads to the inviter.
        ConfigError: the inviter refuses, or the key cannot be stored.
    """
    key = storage.load_key(files) if known is None else known.key
    if key.public == token.inviter:
        raise ConfigError(f"--join: this host is the inviter, or has its key, {CLONED}")
    response, address = _request(token, newcomer, key)
    if response.needs_new_key:
        key = storage.replace_key(files)
        response, address = _request(token, newcomer, key)
    if response.refusal:
        raise ConfigError(f"--join: {response.refusal}")
    try:
        change = read_credentials(response.credentials)
        members = MemberList(change.admins)
        if known is not None and known.members.network == members.network:
            members = known.members.copy()
        members.merge(change)
    except InvalidRecordError as err:
        raise ConfigError(f"--join: the inviter's response is not valid: {err}") from err
    if not members.admits(newcomer.name, key.public):
        raise ConfigError("--join: the token has lapsed, since its inviter was removed as an admin")
    if known is not None and (known.key, known.members.network) == (key, members.network):
        return known._replace(members=members), address
    return Stored(key, members), address


def _request(token: Token, newcomer: Newcomer, key: PrivateKey) -> tuple[Hello, tuple[str, int]]:
    request = Hello(newcomer.name.octets, secret=token.secret, nick=newcomer.nick)
    errors = dict.fromkeys(token.addresses, "timed out")
    with closing(_dial_all(token.addresses, newcomer.source, errors)) as connected:
        for address, raw in connected:
            try:
                return _exchange(raw, key, token.inviter, request), address
            except OSError as err:
                errors[address] = error_text(err)
            except NotAMemberError:
                errors[address] = "the node there has no host key"
            except RemoteProtocolError as err:
                errors[address] = str(err)
    tried = "; ".join(f"{join_host_port(*address)}: {text}" for address, text in errors.items())
    raise InviterUnreachableError(
        f"--join: the inviter is unreachable ({tried}); check that its node runs and its port is "
        "open, or make a token with 'weft invite --address HOST'"
    )


def _dial_all(
    addresses: tuple[tuple[str, int], ...], source: str, errors: dict[tuple[str, int], str]
) -> Generator[tuple[tuple[str, int], socket.socket], None, None]:
    """Yield each connection as it is made; note in ``errors`` why the others are not."""
    sockets: list[socket.socket] = []
    deadline = time.monotonic() + TIMEOUT_S
    try:
        with selectors.DefaultSelector() as waiting:
            for address in dict.fromkeys(addresses):
                try:
                    sockets.append(raw := new_socket(Family.of(address[0])))
                    if source:
                        raw.bind((source, 0))
                    if (code := raw.connect_ex(address)) not in (0, errno.EINPROGRESS):
                        raise OSError(code, os.strerror(code))
                    waiting.register(raw, selectors.EVENT_WRITE, (address, raw))
                except OSError as err:
                    errors[address] = error_text(err)
            while waiting.get_map() and (ready := waiting.select(deadline - time.monotonic())):
                address, raw = ready[0][0].data
                waiting.unregister(raw)
                if code := raw.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    errors[address] = os.strerror(code).lower()
                else:
                    yield address, raw
    finally:
        for each in sockets:
            each.close()


def _exchange(raw: socket.socket, key: PrivateKey, inviter: bytes, request: Hello) -> Hello:
    """Send the request to the inviter, and return its response.

    Raises:
        OSError, RemoteProtocolError: the other end does not respond, or is not the inviter.
    """
    buffer, deadline = bytearray(), time.monotonic() + TIMEOUT_S

    def send_and_receive(data: bytes) -> None:
        raw.settimeout(max(0.001, deadline - time.monotonic()))
        raw.sendall(data)
        if not (received := raw.recv(65536)):
            raise RemoteProtocolError("the connection was closed")
        buffer.extend(received)

    send_and_receive(encode_header(*_VERSIONS))
    while len(buffer) < HEADER_LEN:
        send_and_receive(b"")
    choose_version(_VERSIONS, bytes(buffer[:HEADER_LEN]))
    del buffer[:HEADER_LEN]
    tls, has_asked = new_session(key, client=True), False
    while True:
        send_and_receive(tls.bytes_to_send())
        response = tls.receive(buffer)
        if tls.peer_key not in (b"", inviter):
            raise RemoteProtocolError("the node there is not the inviter: it has another key")
        if response is not None:
            return Hello.decode(response)
        if tls.peer_key and not has_asked:
            has_asked = True
            tls.send(request.encode())
