"""The connections over which a joining host presents its token to the inviter.

:mod:`weftnet.members.joining` makes the decisions, and this module does the I/O. The host dials all
addresses and names in parallel, and retries until PATIENCE_S has passed. If the first round does
not reach the inviter, the host also accepts inbound connections, since the inviter may be behind
NAT. It sends the token's secret only to a node that has proved that it has the inviter's key. Any
other node is asked to relay the session to the inviter.

Ref: docs/protocol/members.md#joining.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import anyio

from weftnet.base.errors import ConfigError, NotAMemberError, RemoteProtocolError
from weftnet.base.ip import join_host_port, split_host_port
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.base.timer_scale import scaled
from weftnet.crypto.host_key import PrivateKey
from weftnet.members import storage
from weftnet.members.joining import Newcomer
from weftnet.members.tokens import Token
from weftnet.mesh.connection.intro import HEADER_LEN, VERSION_KEYS, choose_version, encode_header
from weftnet.mesh.connection.key_handshake import Hello, new_session
from weftnet.mesh.lookup import resolve
from weftnet.mesh.node import DIAL_TIMEOUT_S, connect
from weftnet.mesh.transport import error_text
from weftnet.state.key_files import KeyFiles

#: Time for which a host tries to reach its inviter, which may be restarting.
PATIENCE_S: Final = scaled(60.0)
#: Time-out for a response.
_RESPONSE_S: Final = 10.0
#: Pause between two attempts at one address.
_PAUSE_S: Final = 1.0
#: Head start of a direct connection to the inviter over a session that a member relays.
_DIRECT_FIRST_S: Final = 0.5
#: Maximum head start of the token's host names over its IP addresses.
_NAMES_FIRST_S: Final = 3.0
_INBOUND_MAX: Final = 32
_VERSIONS: Final = VERSION_KEYS, VERSION_KEYS

#: A function that sends bytes and returns the next bytes that arrive. If the connection fails, it
#: raises OSError or RemoteProtocolError.
Exchange = Callable[[bytes], Awaitable[bytes]]
#: A function that passes each inbound connection to its argument until it is cancelled. The
#: argument then owns the socket.
Accept = Callable[[Callable[[socket.socket], None]], Awaitable[None]]


class _WrongNodeError(RemoteProtocolError):
    """The node is not the inviter, and will not relay to the inviter on a later attempt either."""


class Routes(NamedTuple):
    """The means of reaching the inviter besides the addresses and names in the token.

    ``peers`` are further ``HOST:PORT`` to dial. ``source`` is the address to dial from, or "" for
    any. ``through_mesh`` begins a session over the mesh connections of a running node.
    """

    peers: Sequence[str] = ()
    source: str = ""
    accept: Accept | None = None
    through_mesh: Callable[[], Exchange] | None = None


class Admitted(NamedTuple):
    """The inviter's ``response`` that admits ``key``. ``peer`` is the dialled ``HOST:PORT``.

    ``peer`` is empty if the session used an inbound connection or the mesh.
    """

    response: Hello
    key: PrivateKey
    peer: str


class _Session:
    """A TLS session for requests and responses."""

    def __init__(
        self, key: PrivateKey, exchange: Exchange, buffer: bytearray, *, client: bool
    ) -> None:
        self.key = key
        self.tls = new_session(key, client=client)
        self._exchange, self._buffer, self._is_client = exchange, buffer, client

    async def open(self) -> bytes:
        """Complete the handshake; return the other end's key."""
        if not self._is_client:
            await self._receive()  # Discard the dialer's own Hello.
        while not self.tls.peer_key:
            self._buffer += await self._exchange(self.tls.bytes_to_send())
            self.tls.receive(self._buffer)
        return self.tls.peer_key

    async def ask(self, request: Hello) -> Hello:
        """Send a request, and return its response."""
        self.tls.send(request.encode())
        return await self._receive()

    async def _receive(self) -> Hello:
        while (message := self.tls.receive(self._buffer)) is None:
            self._buffer += await self._exchange(self.tls.bytes_to_send())
        return Hello.decode(message)


class JoinClient:
    """One attempt to join a network with a token.

    ``check`` gets the network's shared settings before the token is used up, and raises ConfigError
    to refuse them. It runs in a thread, so it may block.
    """

    def __init__(
        self,
        token: Token,
        host: Newcomer,
        files: KeyFiles,
        routes: Routes,
        check: Callable[[dict[str, str]], object],
    ) -> None:
        self._token, self._host, self._files = token, host, files
        self._routes, self._check = routes, check
        self._turn = anyio.Lock()
        self._result: Admitted | ConfigError | None = None
        self._errors: dict[str, str] = {}
        self._inbound = 0
        self._has_new_key = False

    async def run(self, key: PrivateKey, *, patient: bool) -> Admitted | None:
        """Present the token, and return the inviter's response.

        Unless ``patient`` is set, try each address only once, and return None if all of them fail.

        Raises:
            ConfigError: the inviter is unreachable or refuses, ``check`` refuses, or a new key
                cannot be stored.
        """
        self._key = key
        names = [*self._token.names, *self._routes.peers]
        addresses = [join_host_port(*each) for each in self._token.addresses]
        self._errors = dict.fromkeys((*names, *addresses), "timed out")
        pending = {text: anyio.Event() for text in self._errors}
        self._hopeful = set(pending)
        async with anyio.create_task_group() as self._tasks:
            self._tasks.cancel_scope.deadline = anyio.current_time() + PATIENCE_S
            if self._routes.through_mesh is not None:
                self._tasks.start_soon(self._try_mesh, self._routes.through_mesh)
            for text, tried in pending.items():
                after = [] if text in names else [pending[name] for name in self._token.names]
                self._tasks.start_soon(self._keep_trying, text, after, tried)
            for tried in pending.values():
                await tried.wait()
            if not patient:
                self._tasks.cancel_scope.cancel()
            elif self._routes.accept is not None:
                await self._routes.accept(self._accepted)
        if isinstance(self._result, ConfigError):
            raise self._result
        if self._result is None and patient:
            raise self._unreachable()
        return self._result

    async def _keep_trying(self, text: str, after: list[anyio.Event], tried: anyio.Event) -> None:
        with anyio.move_on_after(_NAMES_FIRST_S):
            for each in after:
                await each.wait()
        while True:
            try:
                peer = await resolve(text)
            except ConfigError:
                self._errors[text] = "the name has no address"
            else:
                async with anyio.create_task_group() as tasks:
                    for ip in peer.ips:
                        tasks.start_soon(self._dial, text, ip, peer.port or 0, len(peer.ips) == 1)
            tried.set()
            await anyio.sleep(_PAUSE_S)

    async def _dial(self, text: str, ip: str, port: int, is_only: bool) -> None:
        try:
            while True:
                with anyio.fail_after(DIAL_TIMEOUT_S):
                    raw = await connect(ip, port, self._routes.source)
                with raw:
                    await self._use(raw, text)
        except (OSError, RemoteProtocolError) as err:
            is_late = isinstance(err, TimeoutError)
            reason = error_text(err) if isinstance(err, OSError) else str(err)
            self._errors[text] = "timed out" if is_late else reason
            if is_only and isinstance(err, _WrongNodeError) and ip not in self._host.addresses:
                self._hopeful.discard(text)
                if not self._hopeful and not self._turn.locked():
                    self._tasks.cancel_scope.cancel()

    def _accepted(self, raw: socket.socket) -> None:
        async def serve() -> None:
            with raw, suppress(OSError, RemoteProtocolError):
                await self._use(raw, "")
            self._inbound -= 1

        if self._inbound >= _INBOUND_MAX:
            raw.close()
            return
        self._inbound += 1
        raw.setblocking(False)
        self._tasks.start_soon(serve)

    async def _try_mesh(self, begin: Callable[[], Exchange]) -> None:
        await anyio.sleep(_DIRECT_FIRST_S)
        while True:
            with suppress(OSError, RemoteProtocolError):
                await self._through(begin(), "")
            await anyio.sleep(_PAUSE_S)

    async def _use(self, raw: socket.socket, dialled: str) -> None:
        """Present the token over one connection, directly or through the node at its other end.

        The method returns only if the host has made a new key, and must connect again with it.
        """
        exchange = partial(_exchange, raw)
        buffer = bytearray(await exchange(encode_header(*_VERSIONS)))
        while len(buffer) < HEADER_LEN:
            buffer += await exchange(b"")
        try:
            choose_version(_VERSIONS, bytes(buffer[:HEADER_LEN]))
        except NotAMemberError:
            raise _WrongNodeError("the node there has no host key") from None
        session = _Session(self._key, exchange, buffer[HEADER_LEN:], client=bool(dialled))
        if (found := await session.open()) == self._token.inviter:
            await self._present(session, dialled)
            return
        if found == session.key.public:
            raise RemoteProtocolError("that is this host")

        async def relay(records: bytes) -> bytes:
            request = Hello(self._host.name.octets, relay_to=self._token.inviter, records=records)
            if (response := await session.ask(request)).records:
                return response.records
            if response.is_temporary:
                raise RemoteProtocolError(response.refusal)
            raise _WrongNodeError("the node there is not the inviter, and cannot relay to it")

        await anyio.sleep(_DIRECT_FIRST_S)
        await self._through(relay, dialled)

    async def _through(self, relay: Exchange, dialled: str) -> None:
        async def exchange(records: bytes) -> bytes:
            with anyio.fail_after(_RESPONSE_S):
                return await relay(records)

        session = _Session(self._key, exchange, bytearray(), client=True)
        if await session.open() != self._token.inviter:
            raise _WrongNodeError("the node there relays to another host than the inviter")
        await self._present(session, dialled)

    async def _present(self, session: _Session, dialled: str) -> None:
        """Present the token to the inviter, on one connection at a time, and end the join."""
        async with self._turn:
            if session.key is not self._key:
                return
            try:
                response = await self._ask(session)
                if response.needs_new_key and not self._has_new_key:
                    self._has_new_key = True
                    self._key = await run_in_thread(storage.make_next_key, self._files)
                    return
                if response.refusal:
                    raise ConfigError(f"--join: {response.refusal}")
                self._result = Admitted(response, session.key, dialled)
            except ConfigError as err:
                self._result = err
            self._tasks.cancel_scope.cancel()
        await anyio.sleep_forever()

    async def _ask(self, session: _Session) -> Hello:
        # Extend the deadline, so that the join is not given up after the token has been used but
        # before the response has arrived.
        scope = self._tasks.cancel_scope
        scope.deadline = max(scope.deadline, anyio.current_time() + _RESPONSE_S)
        request = partial(Hello, self._host.name.octets, secret=self._token.secret)
        response = await session.ask(request(nick=self._host.nick, is_dry_run=True))
        if response.is_dry_run:
            await run_in_thread(self._check, response.settings)
            return await session.ask(request(nick=self._host.nick))
        return response

    def _unreachable(self) -> ConfigError:
        tried = list_some([f"{text}: {why}" for text, why in self._errors.items()], 12, "; ")
        if not self._hopeful:
            remedy = "make a new token"
        else:
            ports = sorted({split_host_port(text)[1] for text in self._errors})
            remedy = (
                f"check that its node runs and TCP port {' or '.join(ports)} is open. If this host "
                "reaches another member, add that member's address to this command; if it reaches "
                "none, run 'weft connect' with this host's address on a member, and repeat this one"
            )
        return ConfigError(f"--join: the inviter is unreachable ({tried}); {remedy}")


async def _exchange(raw: socket.socket, data: bytes) -> bytes:
    with anyio.fail_after(_RESPONSE_S):
        while data:
            await anyio.wait_writable(raw)
            data = data[raw.send(data) :]
        await anyio.wait_readable(raw)
    if not (received := raw.recv(65536)):
        raise RemoteProtocolError("the connection was closed")
    return received
