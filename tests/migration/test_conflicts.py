"""Tests of detecting another router's devices in /sys."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.migration.shapes import leave
from weftnet.base.errors import ConfigError
from weftnet.host.files import HostFiles
from weftnet.migration.conflicts import check_devices, has_weave_net


def test_no_device_and_our_own_port_do_not_conflict(tmp_path: Path) -> None:
    check_devices(None, net=tmp_path)
    (tmp_path / "vethwe-bridge").mkdir()
    (tmp_path / "vethwe-bridge" / "tun_flags").touch()
    check_devices(None, net=tmp_path)
    check_devices("tap", net=tmp_path)


def test_a_veth_pair_conflicts_unless_we_use_it(tmp_path: Path) -> None:
    (tmp_path / "vethwe-bridge").mkdir()
    check_devices("packet", net=tmp_path)
    for capture in (None, "tap"):
        with pytest.raises(ConfigError, match=r"^--adopt: vethwe-bridge is here and is not a TAP"):
            check_devices(capture, net=tmp_path)


@pytest.mark.parametrize("capture", [None, "packet"])
def test_a_fast_datapath_always_conflicts(capture: str | None, tmp_path: Path) -> None:
    (tmp_path / "datapath").mkdir()
    with pytest.raises(ConfigError, match=r"^--adopt: datapath is here"):
        check_devices(capture, net=tmp_path)


def test_a_second_node_is_refused_at_once(tmp_path: Path) -> None:
    port = tmp_path / "vethwe-bridge"
    port.mkdir()
    (port / "tun_flags").touch()
    (tmp_path / "weave").mkdir()
    (port / "master").symlink_to(tmp_path / "weave")
    check_devices(None, "weave", tmp_path)
    with pytest.raises(ConfigError, match="has a node already, on the bridge weave, and can have"):
        check_devices(None, "weave2", tmp_path)
    (tmp_path / "weave" / "ifalias").write_text("weft:weave2\n")  # somebody has renamed it
    check_devices(None, "weave2", tmp_path)


def test_what_weave_net_leaves_is_found(tmp_path: Path) -> None:
    net, root = tmp_path / "net", tmp_path / "host"
    net.mkdir()
    root.mkdir()
    files = HostFiles(str(root))
    assert not has_weave_net(files, net)
    leave(root / "var" / "lib" / "weave" / "weave-netdata.db")
    assert has_weave_net(files, net)
    (net / "datapath").mkdir()
    assert has_weave_net(HostFiles(str(tmp_path)), net)
