"""Tests of the doctor's checks of DOCKER_HOST and of Docker, with prepared responses.

A real Docker without Swarm cannot give some of these responses.

A real Docker without Swarm cannot give these responses.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from weftnet.base import http_request
from weftnet.base.http_request import HttpResponse
from weftnet.doctor import weave_docker
from weftnet.doctor.weave_docker import examine_docker, examine_docker_host, find_dependents
from weftnet.host.files import HostFiles
from weftnet.options.node import ControlOptions

API = ("/srv/api.sock", "127.0.0.1:6784")
#: A host without systemd's units, whatever the one of the tests has.
NOWHERE = HostFiles("/nonexistent")


@pytest.mark.parametrize(
    ("value", "warned"),
    [
        ("unix:///var/run/weave/weave.sock", True),
        ("unix:///srv/../srv/api.sock", True),
        ("tcp://localhost:6784", True),
        ("tcp://host1:12375", True),
        ("", False),
        ("unix:///var/run/docker.sock", False),
        ("tcp://host1:2375", False),
        ("ssh://root@host1", False),
    ],
)
def test_docker_host(value: str, warned: bool) -> None:
    assert bool(examine_docker_host({"DOCKER_HOST": value}, API)) is warned


def test_a_host_without_docker_has_no_check(tmp_path: Path) -> None:
    assert examine_docker(HostFiles(str(tmp_path))) == []
    assert weave_docker.examine_docker_version(HostFiles(str(tmp_path))) == []


@pytest.mark.parametrize(
    ("version", "warned"),
    [
        *((each, True) for each in ("28.0.0", "28.0.0-rc.1", "28.5.2+dfsg4", "29.0.4")),
        *((each, False) for each in ("27.5.1", "29.1.0", "30.0.0", "5.8.2", "dev", "", None, 28)),
    ],
)
def test_versions_that_map_a_containers_own_address(
    monkeypatch: pytest.MonkeyPatch, version: object, warned: bool
) -> None:
    response = HttpResponse(200, json.dumps({"Version": version}).encode(), "/version")
    monkeypatch.setattr(http_request, "request", lambda *_, **__: response)
    checks = weave_docker.examine_docker_version(NOWHERE)
    assert [(each.state, "29.1" in each.remedy) for each in checks] == [("warn", True)] * warned


@pytest.mark.parametrize(
    ("version", "enabled", "noted"),
    [("29.8.0", True, 1), ("29.8.0", False, 0), ("27.5.1", True, 0)],
)
def test_live_restore_is_noted_from_docker_29(monkeypatch, version, enabled, noted) -> None:
    body = json.dumps({"Version": version, "LiveRestoreEnabled": enabled}).encode()
    monkeypatch.setattr(http_request, "request", lambda *_, **__: HttpResponse(200, body, "/"))
    checks = weave_docker.examine_docker_version(NOWHERE)
    assert ["live-restore" in each.detail for each in checks] == [True] * noted


def found_in(responses: dict[str, bytes]) -> list[str]:
    def request(_socket: Path, _method: str, target: str, **_: object) -> HttpResponse:
        return HttpResponse(200, responses.get(target, b"[]"), target)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(http_request, "request", request)
        return find_dependents(ControlOptions(adopt=True, host_root=str(Path(__file__).parent)))


def test_networks_of_the_swarm_plugin_under_any_name() -> None:
    drivers = {
        "a": "weaveworks/net-plugin:latest_release",
        "b": "store/weaveworks/net-plugin:2.8.1",
        "c": "weave:latest",
        **{name: name for name in ("weave", "weavemesh", "overlay")},
    }
    config = {"Description": "Weave Net plugin for Docker"}
    lists = {
        "/networks": [{"Name": name, "Driver": driver} for name, driver in drivers.items()],
        "/plugins": [{"Name": "weave:latest", "Enabled": True, "Config": config}],
    }
    networks, plugin = found_in({path: json.dumps(each).encode() for path, each in lists.items()})
    assert "which is not replaced: a, b, c; " in networks
    assert "weave:latest is enabled" in plugin


KEYS = st.sampled_from(["Id", "Names", "Command", "State", "Name", "Driver", "Enabled", "Config"])
VALUES = st.recursive(
    st.none() | st.booleans() | st.text() | st.sampled_from(["/w/w", "weaveworks/net-plugin"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=4),
)


@pytest.mark.slow
@seed(1)
@given(
    st.sampled_from(["/containers/json?all=1", "/plugins", "/networks"]),
    st.binary() | VALUES.map(lambda value: json.dumps(value).encode()),
)
def test_any_response_gives_printable_lines(target: str, content: bytes) -> None:
    assert all(line.isprintable() for line in found_in({target: content}))
