"""Tests of the check whether a node's stored state belongs to this cluster and this Node.

Without the API server, the node can only suspect that the state is foreign.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from tests.cluster.server import CLUSTER_POLICIES, ApiServer, listen
from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.owner import Owner, check_owner, read_authorities
from weftnet.kube_api.watching import is_defined

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with ApiServer(tmp_path_factory.mktemp("account"), listen()) as running:
        running.add_node("n1", "192.0.2.1")
        running.add_node("old-name", "192.0.2.1")
        running.add_node("n2", "192.0.2.2")
        yield running


@pytest.mark.parametrize(
    ("stored", "foreign"),
    [
        ({}, ""),
        ({"authorities": frozenset({"rotated"})}, ""),
        ({"node": "old-name"}, ""),
        ({"node": "n2"}, "it belongs to the Node n2"),
        ({"node": "deleted"}, "it belongs to the Node deleted"),
        ({"cluster": "u"}, "it belongs to another cluster, whose kube-system has the UID u"),
    ],
)
async def test_verdict(server: ApiServer, stored: dict[str, Any], foreign: str) -> None:
    api = Api(Server.of(server.environ))
    first = await check_owner(api, "n1", None)
    assert not first.foreign, "a state without an owner is kept"
    verdict = await check_owner(api, "n1", replace(first.owner, **stored))
    assert (verdict.owner, verdict.foreign) == (first.owner, foreign)


async def test_no_verdict_without_the_own_node(server: ApiServer) -> None:
    with pytest.raises(ApiError, match="the cluster has no node typo"):
        await check_owner(Api(Server.of(server.environ)), "typo", Owner("u", "n1", frozenset()))


def test_suspicion(server: ApiServer, tmp_path: Path) -> None:
    def authorities(*names: str) -> frozenset[str]:
        bundle = b"".join((server.account / name).read_bytes() for name in names)
        (tmp_path / "ca.crt").write_bytes(bundle)
        return read_authorities(Server("h", 1, tmp_path))

    owner = Owner("u", "n1", authorities("ca.crt"))
    assert not owner.suspicion("n1", authorities("server.crt", "ca.crt")), "during a rotation"
    assert "CA is another" in owner.suspicion("n1", authorities("server.crt"))
    assert "the Node n1" in owner.suspicion("n2", authorities("ca.crt"))


async def test_damaged_responses_are_api_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(1)
    meta = b'"metadata":{"name":"kube-system","uid":"u"}'
    whole = b'{%s,"items":[{%s}],"versions":[{"version":"v1"}],"resources":[]}' % (meta, meta)

    async def respond(*_: object, **__: object) -> bytes:
        body = bytearray(whole)
        for _count in range(rng.randrange(3)):
            body[rng.randrange(len(body))] = rng.randrange(256)
        return bytes(body)

    monkeypatch.setattr(Api, "request", respond)
    api = Api(Server("127.0.0.1", 1))
    for _ in range(500):
        with suppress(ApiError):
            await check_owner(api, "n1", None)
        with suppress(ApiError):
            await is_defined(api, CLUSTER_POLICIES, thorough=False)
