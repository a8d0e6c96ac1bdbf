"""Tests of ``weft dns-add``, ``dns-remove``, ``dns-lookup`` and ``dns-args`` on a real daemon."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from tests.cli.daemon import ALLOCATE, BRIDGE_ADDRESS, Daemon, holder, weft
from tests.containers.wires import make_bridge, new_netns
from tests.native.namespace import in_new_netns
from tests.waiting import until_sync

pytestmark = pytest.mark.slow

WEB = "10.32.1.1"


@contextmanager
def node_with_web(directory: Path, *options: str) -> Iterator[Daemon]:
    """Run a node with one container, attached by hand as web."""
    make_bridge("weave", BRIDGE_ADDRESS)
    with new_netns() as one, Daemon(directory, *ALLOCATE, *options) as node:
        process = one.run(lambda: holder(one.fileno()))
        try:
            assert node.says("attach", "--pid", str(process.pid), "web") == f"{WEB}\n"
            yield node
        finally:
            process.kill()
            process.wait()


def addresses(node: Daemon, name: str) -> list[str]:
    code, said, error = weft("dns-lookup", name, "--http-addr", str(node.api))
    assert (code, bool(error)) == (0, not said), error
    return said.split()


@in_new_netns
@pytest.mark.timeout(180)
def test_add_look_up_and_remove_names(tmp_path: Path) -> None:
    with node_with_web(tmp_path) as node:
        until_sync(lambda: addresses(node, "web") == [WEB], "its default name")
        assert node.says("dns-add", "web", "-h", "shop") == ""
        assert addresses(node, "Shop.weave.local") == [WEB]
        assert node.says("dns-remove", "web", "-h", "shop") == ""
        assert addresses(node, "shop") == []
        assert addresses(node, "web") == [WEB]
        node.says("dns-remove", "web")
        assert addresses(node, "web") == []
        node.says("dns-add", "web")
        assert addresses(node, "web") == [WEB]

        more = ("192.0.2.7", "192.0.2.8", "-h", "printer.weave.local")
        node.says("dns-add", *more)
        assert sorted(addresses(node, "printer")) == ["192.0.2.7", "192.0.2.8"]
        node.says("dns-remove", *more[1:])
        assert addresses(node, "printer") == ["192.0.2.7"]

        node.says("expose", "-h", "gate", "10.32.9.9/16")
        until_sync(lambda: addresses(node, "gate") == ["10.32.9.9"], "the name of the host")
        node.says("hide", "10.32.9.9/16")
        assert addresses(node, "gate") == []
        args = node.says("dns-args").split()
        assert args[:2] == [
            f"--dns={BRIDGE_ADDRESS.partition('/')[0]}",
            "--dns-search=weave.local.",
        ]

        for words, reason in (
            ((), "give a container, or addresses and -h NAME"),
            (("192.0.2.7",), "give a container, or addresses and -h NAME"),
            (("web", "192.0.2.7"), '"web" is not an address; the container comes last'),
            (("nobody", "-h", "x"), 'container "nobody" is not attached'),
            (("web", "-h", "x.example.org"), "not in the domain of this network"),
            (("web", "-h", "a b"), "letters, digits"),
        ):
            assert reason in node.refuses("dns-add", *words)


@in_new_netns
@pytest.mark.timeout(180)
def test_commands_with_dns_turned_off(tmp_path: Path) -> None:
    with node_with_web(tmp_path, "--no-dns") as node:
        assert node.says("dns-args") == "\n"
        assert "DNS is turned off" in node.refuses("dns-add", "web", "-h", "shop")


@in_new_netns
@pytest.mark.timeout(180)
def test_commands_say_when_names_are_not_what_the_user_expects(tmp_path):
    with node_with_web(tmp_path) as node, new_netns() as two:
        api = ("--http-addr", str(node.api))
        for words in (["wbe"], ["web", "-h", "shpo"], ["192.0.2.7", "-h", "web"]):
            code, _, error = weft("dns-remove", *words, *api)
            assert (code, error[:22]) == (0, "weft: nothing removed:")
        process = two.run(lambda: holder(two.fileno()))
        try:
            names = ("-h", "a b", "-h", "web")
            code, _, error = weft("attach", "--pid", str(process.pid), *names, "db", *api)
            assert (code, error.splitlines()) == (
                0,
                [
                    'weft: "a b" is not registered: it is not a valid DNS name',
                    "weft: web.weave.local also resolves to another container",
                ],
            )
            assert weft("dns-remove", "db", "-h", "Web", *api) == (0, "", "")
        finally:
            process.kill()
            process.wait()


@in_new_netns
def test_containers_are_not_pointed_at_another_port_than_53(tmp_path):
    with node_with_web(tmp_path, "--dns-listen-address", "0.0.0.0:5353") as node:
        code, said, error = weft("dns-args", "--http-addr", str(node.api))
        assert (code, said.strip()) == (0, "")
        assert "none on port 53" in error
        assert "[dns-open-resolver]" in weft("status", "--http-addr", str(node.api))[1]


@in_new_netns
def test_a_terminal_gets_headings_and_nicknames(tmp_path):
    with node_with_web(tmp_path, "--nickname", "host1") as node:
        status = ("status", "dns", "--http-addr", str(node.api))
        until_sync(lambda: weft(*status)[1].split()[:3] == ["web", WEB, "web"])
        with mock.patch("weftnet.cli.commands.node.is_terminal", return_value=True):
            rows = [line.split() for line in weft(*status)[1].splitlines()]
    assert rows == [["NAME", "ADDRESS", "CONTAINER", "HOST"], ["web", WEB, "web", "host1"]]
