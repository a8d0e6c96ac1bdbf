"""Tests of the helpers for IP families, packed addresses, and host:port strings."""

from __future__ import annotations

from ipaddress import ip_address, ip_interface, ip_network

import pytest

from weftnet.base.ip import Family, join_host_port, pack, split_host_port, unpack


@pytest.mark.parametrize(("text", "family"), [("10.0.0.1", "IPv4"), ("fd00::a20:5", "IPv6")])
def test_each_form_of_an_address_has_its_family(text, family):
    forms = (text, pack(text), ip_address(text), ip_interface(text), ip_network(text))
    assert {str(Family.of(each)) for each in forms} == {family}
    assert unpack(pack(text.upper())) == text


@pytest.mark.parametrize("host", ["node-1", "10.0.0.1", "2001:db8::1"])
def test_host_and_port(host):
    assert split_host_port(join_host_port(host, 6783)) == (host, "6783")
    assert split_host_port(host) == (host, "")
    assert split_host_port(join_host_port(host, "").removesuffix(":")) == (host, "")
