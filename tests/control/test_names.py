"""Tests of the DNS options, and of the names that containers get automatically."""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path

import msgspec
import pytest

from tests.containers.runtimes.fake_docker import docker_at
from weftnet.base.address_plan import IPV4_ONLY
from weftnet.base.errors import ConfigError
from weftnet.cni.cni_record import CniRecord
from weftnet.containers.records import Attachment, has_link
from weftnet.control.names import Containers, parse_names, runtime_dns
from weftnet.nameserver.local import AttachedContainer
from weftnet.nameserver.scopes import RuntimeDns, Scopes
from weftnet.options.node import NameOptions

IDENT = "0123456789ab" + "c" * 52


def record(container: str, ifname: str = "ethwe", bridge: str = "weave", **more: str) -> Attachment:
    address = IPv4Interface(f"10.32.0.{len(container) + len(ifname)}/12")
    return Attachment(
        *(container, ifname, container, bridge, f"v{ifname}"),
        addresses=(address, IPv6Interface("fd00::1/64")),
        **{"mac": "02:00:00:00:00:01"} | more,  # type: ignore[arg-type]
    )


def test_options() -> None:
    usual = parse_names(NameOptions(), "weave", "")
    assert (usual.listen, usual.bridges, usual.timeout_s) == ((), ("weave", "docker0"), 4.0)
    given = parse_names(
        NameOptions(dns_listen_address="10.32.0.1:5353, 0.0.0.0", dns_fallback_timeout="500ms"),
        *("weave", "docker7"),
    )
    assert given.listen == (("10.32.0.1", 5353), ("0.0.0.0", 53))
    ipv6 = parse_names(NameOptions(dns_listen_address="[FD00::01]:5353,::"), "weave", "")
    assert ipv6.listen == (("fd00::1", 5353), ("::", 53))
    assert (given.bridges, given.timeout_s) == (("weave", "docker7"), 0.5)


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"dns_domain": "a b"}, '--dns-domain: "a b" is not a domain'),
        ({"dns_listen_address": "::x"}, 'dress: "::x" is not an IP address with or without a port'),
        ({"dns_listen_address": "10.0.0.1:x"}, '"10.0.0.1:x" is not'),
        ({"dns_listen_address": "10.0.0.1:65536"}, '"10.0.0.1:65536" is not'),
        ({"dns_fallback_timeout": "4"}, '--dns-fallback-timeout: "4" is not a duration'),
    ],
)
def test_wrong_options(wrong: dict[str, str], reason: str) -> None:
    with pytest.raises(ConfigError, match="--dns-") as caught:
        parse_names(NameOptions(**wrong), "weave", "")  # type: ignore[arg-type]
    assert reason in str(caught.value)


def test_attached_containers() -> None:
    records = [
        record("web"),
        record("web", "eth7"),
        record("elsewhere", bridge="other"),
        record("unfinished", mac=""),
    ]
    found = Containers(
        Scopes(None, IPV4_ONLY, lambda _: records), "weave", (), lambda one: one.ifname != "eth7"
    ).attached(None)
    addresses = {int(IPv4Interface(f"10.32.0.{last}/12").ip) for last in (7, 8)}
    addresses.add(int(IPv6Interface("fd00::1")))
    down = frozenset(map(int, records[1].addresses))
    assert found == {"web": AttachedContainer(frozenset(addresses), down, is_connected=True)}


def test_names_that_containers_have_by_themselves(tmp_path: Path) -> None:
    memo = msgspec.json.encode(CniRecord(names=("db", "db2"))).decode()
    unknown = IDENT.replace("0", "f")
    records = [
        record("web"),
        record("vethwepl1234"),
        record("cni", memo=memo),
        record("pod", label="shop/front"),
        record(IDENT),
        record(unknown),
    ]
    socket = tmp_path / "docker.sock"
    scopes = Scopes(None, IPV4_ONLY, lambda ids: [one for one in records if one.container in ids])
    containers = Containers(scopes, "weave", [socket], has_link)
    with docker_at(socket, {IDENT: {"Id": IDENT, "Name": "/api", "State": {"Pid": 1}}}):
        assert containers.names_of("web") == ("web",)
        assert containers.names_of("vethwepl1234") == ()
        assert containers.names_of("cni") == ("db", "db2")
        assert containers.names_of("pod") == ("front", "front.shop")
        assert containers.names_of(IDENT) == ("api",)
        assert containers.names_of(unknown) == ()
        assert containers.runs(IDENT) is True
        assert containers.runs("web") is None


@pytest.mark.parametrize("given", [{"nameservers": None}, {"search": ["dns.podman"]}])
def test_dns_settings_of_a_cni_configuration(given: dict[str, object]) -> None:
    memo = msgspec.json.encode(CniRecord(dns=given)).decode()
    assert runtime_dns(record("web", memo=memo)) == RuntimeDns()
