"""Tests that Weftnet decodes every kind of link that a node meets as pyroute2 does."""

from __future__ import annotations

import random
import subprocess
from typing import Any

import pytest
from msgspec.structs import astuple
from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg, protinfo_bridge

from tests.native.namespace import in_new_netns
from weftnet.linux import link_requests as req
from weftnet.linux import netlink
from weftnet.linux.link_requests import BridgeOption, PortOption
from weftnet.linux.links import all_links, read_link
from weftnet.linux.netlink import read_attributes
from weftnet.linux.rtnetlink import RouteSocket

_LINKS = """
link add br9 type bridge
link set br9 up
link add port9 type veth peer name far9
link set port9 master br9 alias "h\N{LATIN SMALL LETTER A WITH DIAERESIS}l lo" up
link set far9 up
link set port9 type bridge_slave hairpin on
link add vx9 type vxlan id 4 dstport 4789
link property add dev far9 altname ethwe9
tuntap add tap9 mode tap
"""


def read_whole(raw: bytes) -> Any:
    message = ifinfmsg(raw)
    message.decode()
    return message


def _by_pyroute2(message: Any) -> tuple[object, ...]:
    info = message.get_attr("IFLA_LINKINFO")
    properties, port = message.get_attr("IFLA_PROP_LIST"), None
    if info is not None and info.get_attr("IFLA_INFO_SLAVE_KIND") == "bridge":
        port = info.get_attr("IFLA_INFO_SLAVE_DATA")
    return (
        message["index"],
        message.get_attr("IFLA_IFNAME"),
        "" if info is None else info.get_attr("IFLA_INFO_KIND") or "",
        message.get_attr("IFLA_ADDRESS") or "",
        message.get_attr("IFLA_MTU"),
        bool(message["flags"] & 1),
        message.get_attr("IFLA_IFALIAS") or "",
        message.get_attr("IFLA_MASTER") or 0,
        message.get_attr("IFLA_LINK") or 0,
        message.get_attr("IFLA_LINK_NETNSID"),
        port is not None and bool(port.get_attr("IFLA_BRPORT_MODE")),
        port is not None and port.get_attr("IFLA_BRPORT_STATE") == 3,
        message.get_nested("IFLA_XDP", "IFLA_XDP_ATTACHED") is not None,
        () if properties is None else tuple(properties.get_attrs("IFLA_ALT_IFNAME")),
        message.get_attr("IFLA_QDISC"),
    )


@in_new_netns
def test_links_are_read_as_pyroute2_reads_them() -> None:
    subprocess.run(["ip", "-batch", "-"], input=_LINKS.encode(), check=True)
    with RouteSocket() as host:
        found = {}
        for name in ("lo", "br9", "port9", "far9", "vx9", "tap9"):
            (raw,) = host.listed(req.get_link(name), bytes)
            found[name] = read_link(raw)
            assert astuple(found[name]) == _by_pyroute2(read_whole(raw))
    port = found["port9"]
    assert (port.kind, port.bridge, port.hairpin) == ("veth", found["br9"].index, True)
    assert port.peer_index == found["far9"].index
    assert found["far9"].altnames == ("ethwe9",)
    assert port.alias == "h\N{LATIN SMALL LETTER A WITH DIAERESIS}l lo"


def test_options_have_the_numbers_that_pyroute2_has() -> None:
    for each in PortOption:
        assert protinfo_bridge.nla_map[each][0] == f"IFLA_BRPORT_{each.name}"
    for each in set(BridgeOption) - {BridgeOption.MULTI_BOOLOPT}:  # which pyroute2 lacks
        assert ifinfmsg.ifinfo.bridge_data.nla_map[each][0] == f"IFLA_BR_{each.name}"


@in_new_netns
def test_an_interrupted_dump_is_repeated(monkeypatch) -> None:
    subprocess.run(["ip", "-batch", "-"], input=b"link add type veth\n" * 100, check=True)
    changes, split = [["ip", "link", "delete", "veth0"]], netlink.split

    def split_during_a_change(datagram):
        if changes:  # the kernel has sent only the first part, which has that link
            subprocess.run(changes.pop(), check=True)
        return split(datagram)

    monkeypatch.setattr(netlink, "split", split_during_a_change)
    with RouteSocket() as host:
        names = [link.name for link in all_links(host) if link.kind == "veth"]
    assert sorted(names) == sorted(f"veth{number}" for number in range(2, 200))


@pytest.mark.parametrize("seed", range(5))
def test_any_bytes_are_read(seed: int) -> None:
    chance = random.Random(seed)
    for _ in range(500):
        data = chance.randbytes(chance.randrange(64))
        found = read_attributes(data)
        assert sum(4 + len(value) for value in found.values()) <= len(data)
