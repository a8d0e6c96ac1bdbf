"""Tests that the overlap check considers other programs' routes, but not the node's own routes."""

from __future__ import annotations

import subprocess
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path

import pytest

from tests.containers.wires import ip_json, make_bridge
from tests.control.processes import weft
from tests.native.namespace import in_new_netns
from weftnet.base.errors import ConfigError
from weftnet.cli.commands.ranges import resolve_range
from weftnet.host.addresses.kernel import add_gateway, list_gateways, remove_gateway
from weftnet.host.overlap import OverlapError, third_party_routes
from weftnet.options.common import DEFAULT_RANGE
from weftnet.state.own_bridge import save_bridge
from weftnet.state.store import StateStore

GATEWAY = IPv4Interface("10.41.0.1/16")


def networks() -> set[str]:
    return {str(route.network) for route in third_party_routes("weave")}


def give(bridge: str, address: IPv4Interface = GATEWAY) -> bool:
    return add_gateway(bridge, address)


@in_new_netns
def test_gateways_of_other_bridges_do_not_count(tmp_path: Path) -> None:
    """Nor do they on bridges with long names, or several at once."""
    make_bridge("weave", "10.32.0.1/12")
    bridges = ("storage", "b2", "fifteen-letters")
    for number, bridge in enumerate(bridges):
        make_bridge(bridge)
        assert give(bridge, IPv4Interface(f"10.4{number}.0.1/16"))
        assert not give(bridge, IPv4Interface(f"10.4{number}.0.1/16"))
    assert networks() == set()
    prefix = str(tmp_path / "weft-")
    assert resolve_range(None, "weave", [], prefix) == DEFAULT_RANGE
    assert [bridge for bridge, _ in list_gateways()] == list(bridges)
    remove_gateway("storage", IPv4Interface("10.40.0.1/16"))
    assert [bridge for bridge, _ in list_gateways()] == list(bridges[1:])


@in_new_netns
def test_third_party_addresses_of_a_bridge_count(tmp_path: Path) -> None:
    make_bridge("weave")
    make_bridge("docker0", "10.33.0.1/16")
    make_bridge("storage")
    give("storage")
    assert networks() == {"10.33.0.0/16"}
    # a second address on a bridge with a gateway of ours, and a route over it
    subprocess.run(["ip", "addr", "add", "10.35.0.1/16", "dev", "storage"], check=True)
    subprocess.run(["ip", "route", "add", "10.36.0.0/16", "dev", "storage"], check=True)
    assert networks() == {"10.33.0.0/16", "10.35.0.0/16", "10.36.0.0/16"}
    with pytest.raises(OverlapError, match=r"existing route 10\.3[356]\.0\.0/16"):
        resolve_range(None, "weave", [], str(tmp_path / "weft-"))


@in_new_netns
def test_an_address_that_is_there_already_is_left_to_its_owner() -> None:
    make_bridge("storage", str(GATEWAY))
    assert not give("storage")
    assert (list_gateways(), networks()) == ([], {str(GATEWAY.network)})


@in_new_netns
def test_a_marked_address_is_an_ordinary_one() -> None:
    make_bridge("storage", "10.41.0.2/16")
    give("storage")
    subprocess.run(["ip", "addr", "del", str(GATEWAY), "dev", "storage"], check=True)
    (shown,) = ip_json("-4", "addr", "show", "storage")
    assert [each["local"] for each in shown["addr_info"]] == ["10.41.0.2"]
    assert GATEWAY.network == IPv4Network("10.41.0.0/16")


@pytest.mark.slow
@in_new_netns
def test_the_nodes_bridge_under_another_name(tmp_path: Path) -> None:
    """Another range, which others' routes call for, would begin a new ring."""
    prefix = str(tmp_path / "weft-")
    make_bridge("wb7", "10.32.0.1/12")
    with pytest.raises(OverlapError):
        resolve_range(None, "weave", [], prefix)
    with StateStore.open(prefix) as state:
        save_bridge(state, "wb7")
    with pytest.raises(
        ConfigError, match=r"give --weave-bridge wb7; only if .* remove the old node"
    ):
        resolve_range(None, "weave", [], prefix)
    assert resolve_range(None, "wb7", [], prefix) == DEFAULT_RANGE
    nowhere = ("--http-addr", str(tmp_path / "none.sock"))
    assert weft("bridge-type", *nowhere).returncode == 1
    done = weft(
        *("reset", "--force", "--db-prefix", prefix, *nowhere),
        *("--control-socket", str(tmp_path / "router.sock")),
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert ip_json("link", "show", "type", "bridge") == []
