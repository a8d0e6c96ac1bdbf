"""Tests of the router's command line: valid values, and a one-line error for each invalid value."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.control.processes import ROOT
from weftnet.base.errors import ConfigError
from weftnet.cli.launch.arguments import options_of
from weftnet.cli.launch.arguments import parse as parse_words
from weftnet.cli.processes import router_argv
from weftnet.options.node import MTU_AUTO, RouterOptions
from weftnet.router import daemon
from weftnet.router import settings as router_settings


def encoded(words: list[str]) -> str:
    """Return the argument that the supervisor passes to the router for these words."""
    return router_argv(options_of(parse_words(words)))[-1]


def parse(words: list[str]) -> RouterOptions:
    return router_settings.parse(encoded(words))


def test_defaults() -> None:
    settings = parse([])
    assert str(settings.control_socket) == "/run/weave/router.sock"
    assert (settings.bridge, settings.host, settings.port) == ("weave", "", 6783)
    assert (settings.parse_mtu(), settings.capture, settings.loops) == (MTU_AUTO, "tap", "auto")
    assert settings.log_level == "info"
    assert not settings.adopt
    assert parse(["--adopt"]).adopt
    assert not settings.pkt_debug
    assert parse(["--pkt-debug"]).pkt_debug
    assert not settings.no_flow_cache
    assert parse(["--no-flow-cache"]).no_flow_cache


def test_every_option() -> None:
    line = (
        "--control-socket /tmp/r.sock --weave-bridge br0 --host 10.1.2.3 --port 7000 --mtu 9000"
        " --capture packet --loops two --bufsz 4 --log-level debug"
    )
    settings = parse(line.split())
    assert str(settings.control_socket) == "/tmp/r.sock"
    assert (settings.bridge, settings.host, settings.port) == ("br0", "10.1.2.3", 7000)
    assert (settings.parse_mtu(), settings.capture, settings.loops) == (9000, "packet", "two")
    assert (settings.bufsz, settings.log_level) == (4, "debug")


@pytest.mark.parametrize("loops", ["auto", "one", "two", "none"])
def test_loops(loops: str) -> None:
    assert parse(["--loops", loops]).loops == loops


@pytest.mark.parametrize(("text", "mtu"), [("auto", 0), ("0", 0), ("576", 576), ("65535", 65535)])
def test_mtus(text: str, mtu: int) -> None:
    assert parse(["--mtu", text]).parse_mtu() == mtu


@pytest.mark.parametrize(
    ("text", "host"),
    [("0.0.0.0", ""), ("::", ""), ("FD00:0::1", "fd00::1"), ("::ffff:10.1.2.3", "10.1.2.3")],
)
def test_an_address_has_one_spelling_and_any_is_none(text: str, host: str) -> None:
    assert parse(["--host", text]).host == host


BAD = {
    "--port": ["0", "65536", "-1", "x", ""],
    "--mtu": ["575", "65536", "-1", "1500.5", "big", "", "٥٧٦"],
    "--host": ["host.example", "10.0.0", "fe80::1", "fd00::1%eth0", "10.0.0.256"],
    "--weave-bridge": ["", "a" * 16, "a/b", "a b", "a\tb"],
    "--capture": ["pcap", "TAP", ""],
    "--loops": ["three", "1"],
    "--bufsz": ["0", "1025", "x"],
    "--log-level": ["loud", "INFO"],
}


@pytest.mark.parametrize(
    ("option", "value"), [(option, value) for option, values in BAD.items() for value in values]
)
def test_a_bad_value_is_one_line_that_names_the_option(option: str, value: str) -> None:
    with pytest.raises(ConfigError, match=option) as err:
        parse([f"{option}={value}"])
    assert "\n" not in str(err.value)


def test_the_router_refuses_in_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert daemon.main(encoded(["--mtu=575"])) == 1
    assert capsys.readouterr() == ("", "weft: --mtu: 575 is not between 576 and 65535\n")


def test_the_router_takes_the_words_of_a_supervisor_of_0_6_0() -> None:
    """Only the router itself checks the MTU, so this error shows that the words have reached it."""
    argv = [sys.executable, "-m", "weftnet.router", "--host=", "--port=7000", "--mtu=575"]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=30, check=False)
    assert done.stderr == "weft: --mtu: 575 is not between 576 and 65535\n"
    assert done.returncode == 1


def test_settings_do_not_change() -> None:
    settings: RouterOptions = parse([])
    with pytest.raises(AttributeError):
        settings.port = 1  # type: ignore[misc]
