"""Tests of reading kubeconfig files as tools write them, and of the errors for unusable files."""

from __future__ import annotations

import base64
import json

import pytest
import yaml

from tests.cluster.server import ApiServer, listen
from weftnet.base.errors import ConfigError
from weftnet.kube_api.api import Api
from weftnet.kube_api.kubeconfig import read_kubeconfig


@pytest.fixture
def server(tmp_path):
    with ApiServer(tmp_path / "account", listen()) as running:
        yield running


def config(server, cluster=None, user=None):
    cluster = cluster or {"certificate-authority": "account/ca.crt"}
    return {
        "current-context": "b",
        "contexts": [
            {"name": "a", "context": {"cluster": "gone", "user": "gone"}},
            {"name": "b", "context": {"cluster": "c", "user": "u"}},
        ],
        "clusters": [
            {"name": "c", "cluster": {"server": f"https://{server.host}:{server.port}/", **cluster}}
        ],
        "users": [{"name": "u", "user": user or {"token": server.token}}],
    }


def inline(server, name):
    return base64.b64encode((server.account / name).read_bytes()).decode()


@pytest.mark.anyio
async def test_files_and_inline_credentials_work(server, tmp_path):
    client = {"client-certificate-data": inline(server, "server.crt"), "client-key": "account/key"}
    (tmp_path / "証明書.crt").symlink_to("account/ca.crt")
    typed = yaml.safe_dump(
        config(server, {"certificate-authority": "証明書.crt"}), allow_unicode=True
    )
    for content in (
        typed.replace("\n", "\r\n").encode("utf-8-sig"),
        json.dumps(config(server, user={"tokenFile": "account/token", **client})).encode(),
        json.dumps(
            config(server, {"certificate-authority-data": inline(server, "ca.crt")})
        ).encode(),
    ):
        (path := tmp_path / "config").write_bytes(content)
        found = read_kubeconfig(path)
        assert b"items" in await Api(found).request("GET", "/api/v1/nodes")
        assert server.token not in repr(found)


def test_each_fault_is_named_without_the_token(server, tmp_path):
    server.token = "s3cret"
    good = yaml.safe_dump(config(server))
    for content, cause in (
        ("", "Expected `object`"),
        ("token: s3cret: [", "not valid YAML in line 1"),
        (good.replace("current-context: b", ""), "names no current context"),
        (good.replace("current-context: b", "current-context: a"), 'no cluster "gone"'),
        (good.replace("https", "http"), "not a URL with https"),
        (good.replace("ca.crt", "missing"), "cannot read .*missing"),
        (good.replace("ca.crt", "token"), "certificate or key is not valid"),
        (good.replace("token: s3cret", "exec: {command: aws}"), "plugins do not work"),
        (good.encode("utf-16"), "config: 'utf-8' codec can't decode"),
        (good.encode("utf-16-le"), "config is not valid YAML"),
    ):
        path = tmp_path / "config"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        with pytest.raises(ConfigError, match=f"^--members-kubeconfig: .*{cause}") as raised:
            read_kubeconfig(path)
        assert "s3cret" not in str(raised.value)
