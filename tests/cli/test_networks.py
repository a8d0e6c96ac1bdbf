"""Tests of ``weft network`` and ``weft ps --all-hosts`` against a real API server."""

from __future__ import annotations

import json
import sys
from ipaddress import IPv4Network

import pytest
from msgspec.structs import replace

from tests.api.networks import NETWORKS, SHOP, endpoint
from tests.api.served import Served
from tests.ui.network import SimulatedMeshView, name_of
from weftnet.api.views.network_records import NetworksView
from weftnet.cli import client
from weftnet.cli.main import main


@pytest.fixture
def weft(tmp_path, capsys, request):
    api = Served(tmp_path, networks=getattr(request, "param", SHOP))
    api.view = SimulatedMeshView.of(5).view()

    def run(*words):
        return main([*words, "--http-addr", str(api.unix)]), *capsys.readouterr()

    with api.running():
        yield run


def test_ls(weft):
    assert weft("network", "ls")[1].splitlines() == [
        "NETWORK     SUBNETS       KIND      CONTAINERS  HOSTS",
        "weave       10.32.0.0/16  open      1           h1, h2, h3, h4",
        "shop_back   10.32.8.0/22  internal  2           h1, h2, h5 (unreachable)",
        "shop_front  10.32.4.0/22  isolated  2           h1, h2",
    ]
    back = json.loads(weft("network", "ls", "--json")[1])[1]
    assert back["Hosts"][2] == {"Host": "h5", "Peer": str(name_of(4)), "Reachable": False}


def test_inspect(weft):
    assert weft("network", "inspect", "shop_front")[1].splitlines() == [
        "Network:  shop_front",
        "Kind:     isolated",
        "Subnets:  10.32.4.0/22",
        "Hosts:    h1, h2",
        "",
        "NETWORK     CONTAINER     HOST  ADDRESSES",
        "shop_front  shop-app-1    h1    10.32.4.1/22",
        "shop_front  shop-proxy-1  h2    10.32.6.1/22",
    ]


@pytest.mark.parametrize("name", ["shop", "a/b?c: d"])
def test_an_unknown_network(weft, name):
    error = f"weft: no host has a network \"{name}\"; see 'weft network ls'\n"
    for command in ("inspect", "rm"):
        assert weft("network", command, name) == (4, "", error)


def test_rm_reports_each_refusal(weft):
    code, out, err = weft("network", "rm", "weave", "shop_back")
    assert (code, out) == (1, "")
    assert err.splitlines() == [
        'weft: "weave" is the default network, and cannot be removed',
        "weft: shop_back is in use",
    ]


def test_ps_escapes_the_names_of_other_hosts_and_names_unlisted_hosts(weft):
    _, out, err = weft("ps", "--all-hosts")
    assert out.splitlines()[-1].split() == ["weave", "<b>job</b>\\x1b", "h2", "10.32.128.0/16"]
    assert err == "weft: not listed: the containers of hosts without named networks (h3)\n"


@pytest.mark.parametrize("text", ["App", "shop-app-1", b"shop-a".hex()])
def test_ps_finds_a_container_by_dns_name_name_or_id(weft, text):
    code, out, err = weft("ps", "-A", "--json", text, "nobody")
    found = [(one["Network"], one["Host"]) for one in json.loads(out)]
    assert (code, found) == (0, [("shop_back", "h1"), ("shop_front", "h1")])
    assert err.endswith("not attached on any host: nobody\n")


@pytest.mark.parametrize("weft", [None], indirect=True)
def test_a_node_without_networks_says_why(weft):
    code, _, err = weft("network", "ls")
    assert code == 1
    assert "allocates no addresses or runs on Kubernetes" in err


def test_networks_of_one_name_have_their_own_containers():
    winner, name = NETWORKS[0], NETWORKS[0].name
    moved = replace(winner, subnet=IPv4Network("10.32.8.0/22"), conflict="subnet")
    closed = replace(winner, internal=True, hosts=frozenset({name_of(2)}), conflict="internal")
    addresses = {0: ("4.1", "4.2"), 1: ("4.3", "8.1", "8.2"), 2: ("4.4",)}
    endpoints = {
        name_of(host): [endpoint(name, one, f"10.32.{one}/22") for one in found]
        for host, found in addresses.items()
    }
    view = NetworksView(SimulatedMeshView.of(3).view(), [winner, moved, closed], endpoints, ())
    assert [one.containers for one in view.networks()] == [0, 3, 2, 1]
    assert {one.peer for one in view.hosts(name)} == set(map(str, endpoints))


def test_a_container_with_two_interfaces_on_a_network_counts_once():
    both = [endpoint("shop_front", "app", f"10.32.4.{last}/22") for last in (1, 2)]
    view = NetworksView(SimulatedMeshView.of(2).view(), NETWORKS[:1], {name_of(1): both}, ())
    assert [one.containers for one in view.networks()] == [0, 1]


@pytest.mark.parametrize("command", ["create", "connect", "disconnect", "prune"])
def test_commands_of_the_runtimes_are_named(weft, command):
    code, out, err = weft("network", command, "shop")
    assert (code, out) == (1, "")
    assert f"'docker network {command}" in err
    assert f"'podman network {command}" in err


@pytest.mark.parametrize("exposed", [[], ["10.32.0.1/16"]])
def test_ps_has_the_networks_on_a_terminal_only(weft, monkeypatch, exposed):
    ident, addresses = b"shop-app-1".hex(), ["10.32.4.1/22", "10.32.8.1/22"]
    app = {"Container": ident, "Label": "shop-app-1", "Mac": "m1", "Addresses": addresses}
    own = {"Mac": "m0", "Addresses": exposed}
    attached, call = {"Attachments": [app], "Expose": own, "NamedNetworks": True}, client.call_json

    def respond(where, method, path, **more):
        return attached if path == "/attach" else call(where, method, path, **more)

    monkeypatch.setattr(client, "call_json", respond)
    assert weft("ps")[1].splitlines() == [
        " ".join(("weave:expose m0", *exposed)),
        f"{ident[:12]} m1 10.32.4.1/22 10.32.8.1/22",
    ]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("NO_COLOR", "1")
    assert [line.split() for line in weft("ps")[1].splitlines()] == [
        ["NETWORK", "CONTAINER", "ADDRESSES", "ID", "MAC"],
        ["shop_back", "shop-app-1", "10.32.8.1/22", ident[:12], "m1"],
        ["shop_front", "shop-app-1", "10.32.4.1/22", ident[:12], "m1"],
        *(["weave", "weave:expose", each, "weave:expose", "m0"] for each in exposed),
    ]
