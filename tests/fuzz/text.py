"""Fuzz targets for text from users and files.

A parser must either succeed, or raise an error for the user whose message is one line.
"""

from __future__ import annotations

import tempfile
import xml.etree.ElementTree as ET
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from tests.policy.manifests import read_manifests
from weftnet.base.errors import ConfigError
from weftnet.base.ip import join_host_port
from weftnet.base.names import Mac, PeerName, parse_nickname
from weftnet.control.membership.peers_file import parse
from weftnet.control.password import find_password
from weftnet.kube_api.reflector import ListParser
from weftnet.mesh.dialer import parse_peer_text
from weftnet.mesh.endpoints import same_spelling, split_addr
from weftnet.policy.queries.cluster import Cluster
from weftnet.policy.queries.explain import explain
from weftnet.policy.queries.grid import picture
from weftnet.policy.queries.matrix import find_matrix


def _or_none(parser: Callable[[str], Any], text: str, *errors: type[Exception]) -> Any:
    try:
        return parser(text)
    except errors:
        return None


def _check_message(err: ConfigError, start: str | tuple[str, ...]) -> None:
    """One line, which begins with what it is about (one of them)."""
    assert len(str(err).splitlines()) == 1, repr(str(err))
    assert str(err).startswith(start), str(err)


def names(data: bytes) -> None:
    """Names and addresses, as users and peers write them."""
    text = data.decode("utf-8", "replace")
    for kind in (PeerName, Mac):
        found = _or_none(kind.parse, text, ValueError)
        assert found is None or kind.parse(str(found)) == found
    _or_none(parse_nickname, text, ValueError)
    try:
        host, port = parse_peer_text(text)
    except ConfigError as err:
        _check_message(err, ('peer "', 'invalid peer name "'))
    else:
        assert host
        assert port is None or 0 < port < 65536
    split = split_addr(text)
    assert split is None or split_addr(join_host_port(*split)) == split
    assert same_spelling(same_spelling(text)) == same_spelling(text)


def peers_file(data: bytes) -> None:
    """Check that a peers file is accepted as a whole, or refused with one line."""
    try:
        table = parse(data.decode("utf-8", "replace"))
    except ConfigError as err:
        _check_message(err, "")
        return
    for host in (table.hosts[0], table.hosts[-1]):
        assert table.find(host.name, "") is table.find(None, host.nick) is host
        for other in table.neighbours(host):
            assert host in table.neighbours(other)
            assert other.address_for(host) in other.addresses.values()


def password(data: bytes) -> None:
    """Check that a password file is used or refused, and that no message has its content."""
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        try:
            found = find_password(Path(file.name), {})
        except ConfigError as err:
            _check_message(err, "--password-file:")
            secret = data.strip().decode("utf-8", "replace")
            if len(secret) >= 16 and secret in str(err):
                raise AssertionError("the message tells the password") from None
            return
        # a password may happen to be a word of the warning that every guessable one gets
        Path(file.name).write_bytes(b"b" * 8 if found.value == b"a" * 8 else b"a" * 8)
        (usual,) = find_password(Path(file.name), {}).warnings
    shown = repr(found).replace(repr(usual), "")
    assert found.value is not None
    assert found.value in data
    assert found.value.decode("latin-1") not in shown or len(found.value) < 8


def policies(data: bytes) -> None:
    """Read a YAML file, which is taken whole or refused with one line, and ask it anything."""
    try:
        found = read_manifests({"f.yaml": data})
    except ConfigError as err:
        _check_message(err, "f.yaml")
        return
    cluster = Cluster("f.yaml", "10.32.0.0/12").applied(found)
    ends = [each.pod.key for each in cluster.members[:2]] + [
        each.key for each in found.services[:1]
    ]
    for end in ends:
        for query in (end,), (end, "192.0.2.1"), ("192.0.2.1", end, "80"), (ends[0], end):
            with suppress(ConfigError):
                list(explain(cluster, *query).lines())
    with suppress(ConfigError):
        ET.fromstring(picture(find_matrix(cluster)))


def api_list(data: bytes) -> None:
    """Parse a list of API objects byte by byte; no item of the whole list is lost."""
    parser = ListParser()
    with suppress(msgspec.DecodeError, RecursionError, UnicodeDecodeError):
        early = [item for byte in data for item in parser.feed(bytes((byte,)))]
        found = [msgspec.json.decode(each) for each in (*early, *parser.finish()[0])]
        assert all(each in found for each in msgspec.json.decode(data).get("items") or ())
