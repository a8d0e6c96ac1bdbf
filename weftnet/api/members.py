"""The HTTP routes under ``/members``: the member list, join tokens, revocations and admins.

The POST routes are served only on the Unix socket, because their requests and responses contain
secrets.

Ref: docs/reference/http-api.md#members.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from weftnet.api.caller import caller_in
from weftnet.api.guard import RefusedError, read_body
from weftnet.api.node_view import Observe
from weftnet.api.routing import JSON, FormError, route
from weftnet.api.views.printable import json_bytes
from weftnet.base.errors import ConfigError
from weftnet.contract.members import MembersView

if TYPE_CHECKING:
    from weftnet.members.commands import MemberCommands


_NO_LIST: Final = MembersView("", False, "", ())
_ABSENT: Final = (
    "this node signs no member list: it has --no-host-keys, or its members are the Nodes of a "
    "cluster, where 'kubectl delete node' revokes one"
)


class _Request(msgspec.Struct, rename="pascal", forbid_unknown_fields=True):
    pass


class _Invite(_Request):
    uses: int = 1
    ttl_seconds: float = 900.0
    addresses: tuple[str, ...] = ()


class _Join(_Request):
    token: str
    peers: tuple[str, ...] = ()


class _Cancel(_Request):
    tokens: tuple[str, ...] = ()


class _Hosts(_Request):
    hosts: tuple[str, ...]


class _Revocation(_Hosts):
    gone: bool = False


class _Root(_Request):
    root_key: str = ""


class _Admin(_Root):
    host: str = ""


class _FormerAdmin(_Admin):
    gone: bool = False


class _Removal(_FormerAdmin):
    revoke: bool = False
    keep: tuple[str, ...] | None = None


class _Lock(_Root):
    force: bool = False


class _Unlock(_Root):
    no_password: bool = False


def routes(observe: Observe, commands: MemberCommands | None) -> list[Route]:
    """Return the routes. Without ``commands``, each POST responds with an error that says why."""

    async def members(_: Request) -> Response:
        return _json((await observe(0)).members or _NO_LIST)

    def post[Body](
        path: str, kind: type[Body], act: Callable[[MemberCommands, Body], Awaitable[Any]]
    ) -> Route:
        async def handle(request: Request) -> Response:
            if (caller := caller_in(request.scope)) is not None and not caller.is_unix:
                raise RefusedError(403, "members are changed only over the node's Unix socket")
            if commands is None:
                raise ConfigError(_ABSENT)
            try:
                body = msgspec.json.decode(await read_body(request) or b"{}", type=kind)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as err:
                raise FormError(f"invalid request: {err}") from err
            return _json(await act(commands, body))

        return route(f"/members/{path}", handle, "POST")

    return [
        route("/members", members),
        post("invite", _Invite, lambda do, r: do.invite(r.uses, r.ttl_seconds, r.addresses)),
        post("tokens", _Request, lambda do, _: do.tokens()),
        post("cancel", _Cancel, lambda do, r: do.cancel_tokens(r.tokens)),
        post("join", _Join, lambda do, r: do.join(r.token, r.peers)),
        post("leave", _Request, lambda do, _: do.leave()),
        post("approve", _Hosts, lambda do, r: do.approve(r.hosts)),
        post("revoke", _Revocation, lambda do, r: do.revoke(r.hosts, gone=r.gone)),
        post("admin/add", _Admin, lambda do, r: do.add_admin(r.root_key, r.host)),
        post("admin/invited", _FormerAdmin, lambda do, r: do.invited_by(r.host, gone=r.gone)),
        post(
            "admin/remove",
            _Removal,
            lambda do, r: do.remove_admin(r.root_key, r.host, r.keep, revoke=r.revoke, gone=r.gone),
        ),
        post("admin/lock", _Lock, lambda do, r: do.lock(r.root_key, force=r.force)),
        post(
            "admin/unlock", _Unlock, lambda do, r: do.unlock(r.root_key, no_password=r.no_password)
        ),
        post("admin/new-root", _Request, lambda do, _: do.new_root()),
    ]


def _json(value: object) -> Response:
    return Response(json_bytes(msgspec.to_builtins(value)), media_type=JSON)
