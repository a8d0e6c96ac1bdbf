"""Tests of the peers file: accepted content, and the error messages for invalid content."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.control.processes import PEER_3, PEERS
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.control.membership.peers_file import (
    ListedHost,
    PeersFile,
    parse,
    read_file,
    with_peers_file,
)
from weftnet.options.node import ControlOptions

#: The example in the manual of release 0.6.0.
RELEASED = """\
mtu = 1410                        # optional; otherwise measured

[[peer]]
name     = "ce:01:00:00:00:01"
nickname = "host1"
address  = "192.0.2.1:6783"

[[peer]]
name     = "ce:02:00:00:00:02"
nickname = "host2"
address  = ["192.0.2.2", "[2001:db8::2]:6783"]

[[link]]                          # optional; without any, every peer reaches every other
between = ["host1", "host2"]
mtu     = 8950
"""


def _name(number: int) -> PeerName:
    return PeerName.parse(f"ce:{number:02x}::{number:02x}")


def _dialled(file: PeersFile) -> list[list[tuple[str, int]]]:
    """List the addresses that each host dials."""
    return [[host.address_for(own) for host in file.neighbours(own)] for own in file.hosts]


def test_a_released_file() -> None:
    file = parse(RELEASED)
    both = {Family.IPV4: ("192.0.2.2", 6783), Family.IPV6: ("2001:db8::2", 6783)}
    assert file.hosts == [
        ListedHost(_name(1), "host1", {Family.IPV4: ("192.0.2.1", 6783)}),
        ListedHost(_name(2), "host2", both),
    ]
    assert _dialled(file) == [[("192.0.2.2", 6783)], [("192.0.2.1", 6783)]]
    assert file.has_mtu
    assert parse(RELEASED.partition("\n")[2]).has_mtu
    assert not parse(PEERS).has_mtu


def test_links_choose_the_neighbours() -> None:
    one, two, three = ("127.0.0.1", 6783), ("127.0.0.2", 6783), ("127.0.0.3", 7000)
    assert _dialled(parse(PEERS + PEER_3)) == [[two, three], [one, three], [one, two]]
    links = '[[link]]\nbetween = ["host2", "host1"]\n[[link]]\nbetween = ["ce:3::3", "host2"]\n'
    assert _dialled(parse(PEERS + PEER_3 + links)) == [[two], [one, three], [two]]


def test_a_link_has_ipv4_if_both_ends_have_it() -> None:
    addresses = ('["[FD00::1]:7000", "10.0.0.1"]', '["10.0.0.2", "fd00::2"]', '"[fd00::3]"')
    file = parse(
        "".join(
            f'[[peer]]\nname = "{_name(number)}"\naddress = {address}\n'
            for number, address in enumerate(addresses, 1)
        )
    )
    assert _dialled(file)[0] == [("10.0.0.2", 6783), ("fd00::3", 6783)]
    assert _dialled(file)[2] == [("fd00::1", 7000), ("fd00::2", 6783)]
    assert file.hosts[0].nick == "ce:01:00:00:00:01"


def _with_address(text: str) -> str:
    return PEERS.replace("127.0.0.2", text)


def _with_link(between: str, peers: str = PEERS) -> str:
    return f"{peers}[[link]]\nbetween = {between}\n"


@pytest.mark.parametrize(
    ("text", "place", "words"),
    [
        ("", "no peer", "add a [[peer]]"),
        (PEERS + "[[peer]\n", "not valid TOML", "line 10"),
        (PEERS + "[[peer]]\nname = \n", "not valid TOML", "line 11"),
        ("mtu = " + "9" * 5000 + "\n" + PEERS, "not valid TOML", "digits"),
        ("mtu = " + "[" * 3000, "not valid TOML", ""),
        ("peers = 1\n" + PEERS, "not a peers file", "unknown field `peers`"),
        ("[peer]\nname = 'ce::1'\n", "not a peers file", "Expected `array`"),
        (PEERS + "[[peer]]\nname = 'ce::3'\n", "not a peers file", "`address` - at `$.peer[2]`"),
        (PEERS + PEER_3 + "port = 1\n", "not a peers file", "`port` - at `$.peer[2]`"),
        (PEERS.replace('"ce:02:00:00:00:02"', "2"), "not a peers file", "`$.peer[1].name`"),
        (_with_link("['host1']"), "not a peers file", "`$.link[0].between`"),
        (_with_link("['host1', 'host2']") + "speed = 1\n", "not a peers file", "`speed`"),
        (PEERS.replace("ce:02:00:00:00:02", "host2"), "[[peer]] 2", "invalid peer name format"),
        (PEERS.replace("ce:02:00:00:00:02", "::0"), "[[peer]] 2", "is reserved"),
        (PEERS.replace("ce:02:00:00:00:02", "CE:1::1"), "[[peer]] 2", "ce:01:00:00:00:01 is taken"),
        (PEERS.replace("host2", "host1"), "[[peer]] 2", "host1 is taken by an earlier peer"),
        (PEERS.replace("host2", "ce:01:00:00:00:01"), "[[peer]] 2", "is taken"),
        (PEERS.replace("host2", "two words"), "[[peer]] 2", "blanks, brackets or control"),
        (_with_address("127.0.0.1:6783"), "[[peer]] 2", "address 127.0.0.1:6783 is taken"),
        (_with_address("::ffff:127.0.0.1"), "[[peer]] 2", "is taken"),
        (_with_address("[fe80::2]:6783"), "[[peer]] 2", "link-local"),
        (_with_address("ff02::1"), "[[peer]] 2", "not a unicast address"),
        (_with_address("0.0.0.0"), "[[peer]] 2", "not a unicast address"),
        (_with_address("host2.example"), "[[peer]] 2", "host names are not looked up"),
        (_with_address("10.0\\n.0.2"), "[[peer]] 2", "address"),
        (_with_address("[fd00::2]:"), "[[peer]] 2", "should be host[:port]"),
        (_with_address("10.0.0.2:0"), "[[peer]] 2", "not a port number"),
        (_with_address("10.0.0.2:65536"), "[[peer]] 2", "not a port number"),
        (_with_address("10.0.0.2:" + "9" * 5000), "[[peer]] 2", "not a port number"),
        (PEERS.replace('"127.0.0.2"', '["fd00::2", "fd00::3"]'), "[[peer]] 2", "one of each"),
        (PEERS.replace('"127.0.0.2"', "[]"), "[[peer]] 2", "give one IPv4 address"),
        (_with_address("fd00::2"), "host1 and host2 have no family", "list [[link]]s"),
        (_with_link("['host1', 'host2']", _with_address("fd00::2")), "[[link]] 1", "no family"),
        (_with_link("['host1', 'hots2']"), "[[link]] 1", 'no peer is called "hots2"'),
        (_with_link("['host1', 'ce::9']"), "[[link]] 1", 'no peer is called "ce:00:00:00:00:09"'),
        (_with_link("['host1', 'ce:1::1']"), "[[link]] 1", "is linked to itself"),
    ],
    ids=lambda value: value[-24:],
)
def test_errors_name_the_place_and_the_fault(text: str, place: str, words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(text)
    message = str(caught.value)
    assert message.startswith(place)
    assert words in message
    assert "\n" not in message


@given(st.text(max_size=60))
def test_any_text_is_a_table_or_a_config_error(text: str) -> None:
    for document in (text, PEERS + text, f'[[peer]]\nname = "{text}"\naddress = "{text}"\n'):
        try:
            parse(document)
        except ConfigError as err:
            assert "\n" not in str(err)  # noqa: PT017


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_files_as_editors_save_them(tmp_path: Path, encoding: str, line_end: str) -> None:
    text = "# Узлы сети\n" + _with_link("['東京', 'köln']")
    text = text.replace("host1", "東京").replace("host2", "köln")
    path = tmp_path / "peers.toml"
    path.write_bytes(text.replace("\n", line_end).encode(encoding))
    assert [host.nick for host in read_file(path).hosts] == ["東京", "köln"]
    assert read_file(path) == parse(text)


@pytest.mark.parametrize("encoding", ["utf-16", "latin-1"])
def test_a_file_that_does_not_decode(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "peers.toml"
    path.write_text(PEERS.replace("host2", "köln"), encoding=encoding)
    with pytest.raises(ConfigError, match=rf"\A--static: {path}: 'utf-8' codec can't decode .*\Z"):
        read_file(path)


def test_unreadable_files(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="absent: cannot be read: No such file"):
        read_file(tmp_path / "absent")
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        read_file(tmp_path)


def test_the_file_gives_the_node_its_names(tmp_path: Path) -> None:
    path = tmp_path / "peers.toml"
    path.write_text(PEERS)
    options = ControlOptions(log_level="info", nickname="host2", static=path)
    assert with_peers_file(options) == replace(options, name=str(_name(2)), no_discovery=True)
    by_name = with_peers_file(replace(options, name="ce:1::1"))
    assert (by_name.name, by_name.nickname) == (str(_name(1)), "host1")
    with pytest.raises(ConfigError, match=r'no peer with nickname "me";.*known: host1'):
        with_peers_file(replace(options, nickname="me"))
    with pytest.raises(ConfigError, match="no peer ce:09:00:00:00:09; add a"):
        with_peers_file(replace(options, name="ce:9::9"))
    with pytest.raises(ConfigError, match=r"^--name: invalid peer name format"):
        with_peers_file(replace(options, name="host1"))
