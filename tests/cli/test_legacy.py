"""Tests of Weave Net's obsolete options: some are ignored with a notice, others are errors."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.control.processes import Running, control_arguments, weft
from tests.mesh.loopback import free_port
from weftnet.base.errors import ConfigError
from weftnet.cli.legacy import IGNORED, REJECTED, strip_legacy


@pytest.mark.parametrize(
    ("given", "kept", "warned"),
    [
        (["--no-bridged-fastdp", "host1"], ["host1"], 1),
        (["--datapath", "dp", "host1"], ["host1"], 1),
        (["--datapath=dp", "host1"], ["host1"], 1),
        (["--docker-api", "--resume"], ["--resume"], 1),
        (["--profile"], [], 1),
        (["--name", "a", "--", "--no-restart"], ["--name", "a", "--", "--no-restart"], 0),
        (["--min-protocol-version", "1", "host2"], ["host2"], 1),
        (["--no-restart", "--docker-api=x", "--no-bridged-fastdp"], [], 3),
    ],
)
def test_ignored_options_are_dropped_with_their_value(
    given: list[str], kept: list[str], warned: int
) -> None:
    left, warnings = strip_legacy(given)
    assert left == kept
    assert len(warnings) == warned
    assert all("has no effect: " in warning for warning in warnings)


@pytest.mark.parametrize("option", sorted(REJECTED))
def test_rejected_options_come_with_a_hint(option: str) -> None:
    for arguments in ([option], ["host1", f"{option}=x"], [option, "x"]):
        with pytest.raises(ConfigError, match=f"^{option}: .*;"):
            strip_legacy(arguments)


def test_rejected_options_may_be_off() -> None:
    """``--proxy=false`` is how Weave Net is launched without its proxy."""
    for option in REJECTED:
        given = [f"{option}=false", "host1", f"{option}=", f"{option}=0"]
        assert strip_legacy(given) == (["host1"], [])
        with pytest.raises(ConfigError):
            strip_legacy([f"{option}=true"])


def test_plugin_false_turns_the_driver_off() -> None:
    for given_ in (["--plugin=false"], ["--plugin", "--plugin=0"]):
        assert strip_legacy(given_) == (["--no-docker-plugin"], [])
    for given_ in (["--plugin"], ["--plugin=false", "--plugin=true"]):
        assert strip_legacy(given_) == ([], [])
    with pytest.raises(ConfigError, match="neither true nor false"):
        strip_legacy(["--plugin=no"])


def test_launch_takes_plugin_false() -> None:
    assert weft("launch", "--plugin=false", "--version").returncode == 0


@pytest.mark.slow
def test_flags_accept_true_and_false() -> None:
    given = ["--no-discovery=false", "--resume=true", "--name=false", "host1", "--", "--resume=0"]
    kept = ["--resume", "--name=false", "host1", "--", "--resume=0"]
    assert strip_legacy(given, {"--no-discovery", "--resume"}) == (kept, [])
    done = weft("launch", "--no-discovery=no", "--version=true")
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == ("weft: --no-discovery: 'no' is neither true nor false; omit the value\n")
    assert weft("launch", "--no-discovery=false", "--version=true").returncode == 0


def test_a_value_may_look_like_an_option() -> None:
    given = [
        "--name",
        "--resume=false",
        "--name",
        "-H=0",
        "--name",
        "--no-restart",
        "--name=-H",
        "a",
    ]
    assert strip_legacy([*given, "--name"], {"--resume"}, {"--name"}) == ([*given, "--name"], [])
    done = weft("launch", "--log-level", "--no-restart=1", "--version")
    assert done.returncode == 1
    assert "'--no-restart=1'" in done.stderr


@given(st.lists(st.sampled_from([*IGNORED, "--", "a", "--name", "--x=y", "-"])))
def test_other_arguments_are_kept(arguments: list[str]) -> None:
    kept, _ = strip_legacy(arguments)
    rest = iter(arguments)
    assert all(any(one == other for other in rest) for one in kept)
    assert [one for one in arguments if one in ("--name", "--x=y")] == [
        one for one in kept if one in ("--name", "--x=y")
    ]


@pytest.mark.slow
def test_on_the_command_line(tmp_path: object) -> None:
    done = weft("launch", "--no-dns", "--proxy")
    assert done.returncode == 1
    assert done.stderr == (
        "weft: --proxy: there is no Docker proxy; omit it, and run containers with --net=weave\n"
    )
    prefix = ("--db-prefix", f"{tmp_path}/weft-")
    done = weft("launch", "--print-peer-name", "--no-fastdp", "--datapath=datapath", *prefix)
    assert done.returncode == 0
    assert done.stderr.startswith(
        "weft: --datapath has no effect: Weftnet does not use Open vSwitch"
    )
    assert done.stderr.count("\n") == 1
    again = weft("control", "--print-peer-name", *prefix)
    assert again.stdout == done.stdout
    assert len(done.stdout) == 18


@pytest.mark.slow
def test_control_starts_with_the_words_of_a_supervisor_of_0_6_0(tmp_path: Path) -> None:
    """That supervisor passes every option, so its --http-addr must not open the API for changes."""
    address = f"127.0.0.1:{free_port()}"
    argv = ["-m", "weftnet.cli", *control_arguments(tmp_path), "--no-multicast-snooping"]
    argv += [f"--control-socket={tmp_path}/router.sock", f"--http-addr={address}", "--no-dns"]
    with Running(tmp_path, argv, WEFT_SUPERVISED="1") as control:
        control.until_notified("READY=1")
        response = httpx.post(f"http://{address}/forget", data={"peer": "a"}, trust_env=False)
        assert response.status_code == 403
