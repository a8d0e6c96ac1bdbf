"""Tests of reading containers' DNS names from the responses of Docker and podman."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.containers.runtimes.fake_docker import docker_at
from weftnet.containers.runtimes.description import fetch_hostnames, hostnames, read_description

IDENT = "0123456789ab" + "c" * 52


@pytest.mark.parametrize(
    ("found", "names"),
    [
        ({}, ()),
        ({"Name": "/web1"}, ("web1",)),
        ({"Name": "/web1", "Config": {"Hostname": IDENT[:12]}}, ("web1",)),
        ({"Name": "/web1", "Config": {"Hostname": "shop"}}, ("web1", "shop")),
        ({"Config": {"Hostname": "shop", "Domainname": "weave.local"}}, ("shop.weave.local.",)),
        ({"Config": {"Hostname": "shop.weave.local"}}, ("shop.weave.local.",)),
        (
            {
                "Name": "/p-db-1",
                "NetworkSettings": {
                    "Networks": {
                        "one": {"Aliases": ["db", IDENT[:12]]},
                        "two": {"Aliases": None},
                        "three": [],
                    }
                },
            },
            ("p-db-1", "db"),
        ),
        (
            {"Config": {"Labels": {"weftnet.names": " a, b.weave.local.,,a"}}},
            ("a", "b.weave.local."),
        ),
        (
            {
                "Config": {
                    "Labels": {
                        "com.docker.compose.service": "db",
                        "com.docker.compose.project": "prod",
                    }
                }
            },
            ("db.prod",),
        ),
        ({"Name": None, "Config": [], "NetworkSettings": {"Networks": 5}}, ()),
    ],
)
def test_names_in_a_description(found: dict[str, Any], names: tuple[str, ...]) -> None:
    assert hostnames({"Id": IDENT} | found) == names


def test_the_runtime_that_knows_the_container_is_asked(tmp_path: Path) -> None:
    sockets = [tmp_path / name for name in ("none", "broken", "other", "docker")]
    known = {IDENT: {"Id": IDENT, "Name": "/web", "State": {"Pid": 0}}}
    with (
        docker_at(sockets[1], {}, "no space left"),
        docker_at(sockets[2], {}),
        docker_at(sockets[3], known),
    ):
        assert fetch_hostnames(sockets, IDENT) == ("web",)
        assert fetch_hostnames(sockets[:3], IDENT) == ()


@pytest.mark.parametrize(("oneoff", "names"), [("False", ("db.shop",)), ("True", ())])
def test_a_container_of_compose_run_is_not_the_service(oneoff, names):
    given = {"service": "db", "project": "shop", "oneoff": oneoff}
    labels = {f"com.docker.compose.{key}": value for key, value in given.items()}
    assert hostnames({"Id": IDENT, "Config": {"Labels": labels}}) == names


def test_networks_are_in_dockers_order():
    plain = {"IPAddress": "10.32.0.2", "IPPrefixLen": 24}
    routed = plain | {"Gateway": "10.32.0.1"}
    networks = {"a": routed, "b": plain, "d": routed, "c": routed, "e": plain | {"GwPriority": 1}}
    found = read_description({"NetworkSettings": {"Networks": networks}}).joined_networks(["a"])
    assert [each.name for each in found] == list("ecdba")
