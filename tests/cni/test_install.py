"""Tests of the files that ``weft setup-cni`` writes, keeps and removes.

Ref: docs/reference/cni.md#installed-files.
"""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.control.processes import weft
from weftnet.base.errors import ConfigError
from weftnet.cni.install import (
    CONFLIST,
    NAMES,
    OTHERS,
    PORTMAP,
    ConflistOptions,
    Installed,
    conflist,
    extra_versions,
    install_others,
    install_plugins,
    is_managed,
    plugin_directory,
    remove_records,
    uninstall,
    uninstall_others,
    write_conflist,
)

WEAVES = {
    "cniVersion": "0.3.0",
    "name": "weave",
    "plugins": [
        {"name": "weave", "type": "weave-net", "hairpinMode": True},
        {"type": "portmap", "capabilities": {"portMappings": True}, "snat": True},
    ],
}

needs_reference = pytest.mark.skipif(
    not Path("/usr/lib/cni/portmap").exists(), reason="needs containernetworking-plugins"
)


@pytest.fixture
def plugins(tmp_path: Path) -> Path:
    directory = tmp_path / "opt" / "bin"
    install_plugins(directory, "1.0", Installed())
    return directory


def test_executable_and_names(plugins: Path) -> None:
    target = plugins / "weft-plugin-1.0"
    assert target.stat().st_mode & 0o777 == 0o755
    assert {path.name for path in plugins.iterdir()} == {"weft-plugin-1.0", *NAMES}
    for name in NAMES:
        assert (plugins / name).readlink() == Path("weft-plugin-1.0")
        done = subprocess.run(
            [plugins / name],
            env={"CNI_COMMAND": "VERSION"},
            input=b"{}",
            capture_output=True,
            check=True,
        )
        assert b"1.1.0" in done.stdout


def test_reinstalling_changes_nothing(plugins: Path) -> None:
    into = Installed()
    install_plugins(plugins, "1.0", into)
    assert into.done == []


def test_a_running_executable_is_replaced(plugins: Path) -> None:
    running = subprocess.Popen(
        [plugins / "weave-net"], env={"CNI_COMMAND": "ADD"}, stdin=subprocess.PIPE
    )
    assert running.stdin is not None
    (plugins / "weft-plugin-1.0").chmod(0o700)
    into = Installed()
    install_plugins(plugins, "1.0", into)
    assert len(into.done) == 1
    running.kill()
    running.wait()
    running.stdin.close()


def test_weaves_installation_is_taken_over(tmp_path: Path) -> None:
    (tmp_path / "weave-plugin-2.8.1").write_text("old")
    (tmp_path / "weave-net").symlink_to("weave-plugin-2.8.1")
    (tmp_path / "weave-ipam").write_text("a file from an old release")
    (tmp_path / "loopback").write_text("another's")
    (tmp_path / "weft-plugin-0.9").write_text("ours of before")
    install_plugins(tmp_path, "1.0", Installed())
    assert {path.name for path in tmp_path.iterdir()} == {"weft-plugin-1.0", "loopback", *NAMES}


def test_a_directory_that_every_user_can_write_to_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    with pytest.raises(ConfigError, match="chmod o-w"):
        install_plugins(tmp_path, "1.0", Installed())
    with pytest.raises(ConfigError, match="chmod o-w"):
        write_conflist(tmp_path, conflist(ConflistOptions()), Installed())
    assert list(tmp_path.iterdir()) == []


@pytest.mark.root
@pytest.mark.parametrize(
    ("user", "group", "mode", "writers"),
    [
        (997, 0, 0o755, ["user 997"]),
        (0, 0, 0o775, []),
        (1001, 127, 0o775, ["user 1001 and group 127"]),
    ],
)
def test_directories_of_installers_are_used(
    tmp_path: Path, user: int, group: int, mode: int, writers: list[str]
) -> None:
    os.chown(tmp_path, user, group)
    tmp_path.chmod(mode)
    plugins, networks = Installed(), Installed()
    install_plugins(tmp_path, "1.0", plugins)
    write_conflist(tmp_path, conflist(ConflistOptions()), networks)
    assert (tmp_path / "weave-net").is_file()
    assert (tmp_path / CONFLIST).is_file()
    assert plugins.warnings == networks.warnings
    assert [each.partition(" can write")[0] for each in plugins.warnings] == writers


def test_a_directory_may_be_a_link(tmp_path: Path) -> None:
    assert plugin_directory(tmp_path) == tmp_path
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    install_plugins(tmp_path / "link", "1.0", Installed())
    write_conflist(tmp_path / "link", conflist(ConflistOptions()), Installed())
    assert {*NAMES, CONFLIST} < {path.name for path in (tmp_path / "real").iterdir()}


def test_executable_is_not_written_through_a_link(tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("precious")
    directory = tmp_path / "bin"
    directory.mkdir()
    (directory / "weft-plugin-1.0").symlink_to(victim)
    install_plugins(directory, "1.0", Installed())
    assert not (directory / "weft-plugin-1.0").is_symlink()
    assert victim.read_text() == "precious"


def test_links_to_the_hosts_reference_plugins_stay(tmp_path: Path, plugins: Path) -> None:
    for name in OTHERS:
        (tmp_path / name).write_text("of the image")
    (plugins / "bandwidth").symlink_to(tmp_path / "only on the host")
    install_others(plugins, tmp_path, Installed())
    assert (plugins / "bandwidth").is_symlink()
    assert (plugins / "loopback").read_text() == "of the image"


def test_our_reference_plugins_are_upgraded_and_others_stay(tmp_path: Path, plugins: Path) -> None:
    for name in OTHERS:
        (tmp_path / name).write_text("v2+weftnet")
    for name in ("bandwidth", "portmap"):
        (plugins / name).write_text("v1+weftnet")
    (plugins / "loopback").write_text("of the host")
    install_others(plugins, tmp_path, Installed())
    replaced = {name for name in OTHERS if (plugins / name).read_bytes() == b"v2+weftnet"}
    assert replaced == {"bandwidth"}

    (tmp_path / "10-next.conflist").touch()
    uninstall_others(plugins, tmp_path, Installed())
    assert (plugins / "portmap").exists(), "the next network may use it"
    uninstall_others(plugins, tmp_path / "empty", Installed())
    assert {path.name for path in plugins.iterdir()} & {*OTHERS, "portmap"} == {"loopback"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "newest"), [("weave-ipam", "1.1.0"), ("bandwidth", "1.0.0"), ("missing", "1.0.0")]
)
@needs_reference
def test_the_list_offers_only_versions_of_all_plugins(
    plugins: Path, name: str, newest: str
) -> None:
    install_plugins(plugins, "1.0", Installed())
    options = ConflistOptions(extra=[{"type": name}])
    extra = extra_versions(options, plugins, "/usr/lib/cni")
    assert conflist(options, extra)["cniVersions"][-1] == newest


def test_conflist() -> None:
    assert conflist(ConflistOptions(), ["0.3.1", "0.4.0", "1.0.0", "1.1.0"]) == {
        "cniVersion": "1.0.0",
        "cniVersions": ["0.3.1", "0.4.0", "1.0.0", "1.1.0"],
        "name": "weave",
        "plugins": [
            {
                "type": "weave-net",
                "hairpinMode": True,
                "weaveManaged": True,
                "capabilities": {"io.kubernetes.cri.pod-annotations": True, "portMappings": True},
            },
        ],
    }


def test_conflist_for_an_old_plugin() -> None:
    shape = conflist(ConflistOptions(hairpin=False), ["0.3.1", "0.4.0"])
    assert (shape["cniVersion"], shape["cniVersions"]) == ("0.4.0", ["0.3.1", "0.4.0"])
    assert shape["plugins"][0]["hairpinMode"] is False


def test_conflist_with_more() -> None:
    shape = conflist(ConflistOptions(extra=[{"type": "bandwidth"}], pending=Path("/p")))
    assert [one["type"] for one in shape["plugins"]] == ["weave-net", "bandwidth"]
    assert shape["plugins"][0]["pendingDir"] == "/p"
    assert shape["cniVersions"][-1] == "1.1.0"


@pytest.mark.parametrize("text", ["exit 1", "echo nonsense", "echo '{}'", "echo '[]'"])
def test_an_extra_plugin_with_invalid_output(tmp_path: Path, text: str) -> None:
    (tmp_path / "tuning").write_text(f"#!/bin/sh\ncat >/dev/null\n{text}\n")
    (tmp_path / "tuning").chmod(0o755)
    assert extra_versions(ConflistOptions(extra=[{"type": "tuning"}]), tmp_path)[-1] == "1.0.0"


@pytest.mark.parametrize("extra", [[], [PORTMAP | {"masqAll": True}]])
def test_only_one_plugin_publishes_ports_after_an_update(
    tmp_path: Path, extra: list[dict[str, Any]]
) -> None:
    earlier = conflist(ConflistOptions())
    earlier["plugins"].append(PORTMAP)
    (tmp_path / CONFLIST).write_text(json.dumps(earlier))
    for _ in range(2):
        write_conflist(tmp_path, conflist(ConflistOptions(extra=extra)), Installed())
        ours, *others = json.loads((tmp_path / CONFLIST).read_text())["plugins"]
        assert others == extra
        assert ("portMappings" in ours["capabilities"]) == (not extra)


def test_the_conflist_is_written_if_absent_and_updated_if_ours(tmp_path: Path) -> None:
    path = tmp_path / CONFLIST
    into = Installed()
    write_conflist(tmp_path, conflist(ConflistOptions()), into)
    assert path.stat().st_mode & 0o777 == 0o600
    assert len(into.done) == 1
    write_conflist(tmp_path, conflist(ConflistOptions()), into)
    assert len(into.done) == 1
    write_conflist(tmp_path, conflist(ConflistOptions(hairpin=False)), into)
    assert json.loads(path.read_bytes())["plugins"][0]["hairpinMode"] is False
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("place", [0, 1, 2])
def test_what_others_have_added_stays(tmp_path: Path, place: int) -> None:
    path, mesh = tmp_path / CONFLIST, {"type": "mesh-cni", "log": "info"}
    first = conflist(ConflistOptions(extra=[{"type": "tuning"}]), ["1.0.0"])
    plugins = [*first["plugins"][:place], mesh, *first["plugins"][place:]]
    path.write_text(text := json.dumps(first | {"plugins": plugins, "disableGC": True}))
    path.chmod(0o644)
    write_conflist(tmp_path, first, Installed())
    assert path.read_text() == text
    for extra in ([{"type": "bandwidth"}, {"type": "tuning"}], []):
        shape = conflist(ConflistOptions(hairpin=False, extra=extra), ["1.0.0", "1.1.0"])
        write_conflist(tmp_path, shape, Installed())
        found = json.loads(path.read_text())
        assert found["plugins"].pop(place if place < 2 else -1) == mesh
        assert found == shape | {"disableGC": True, "cniVersions": ["1.0.0"]}


def test_the_extra_plugins_of_an_earlier_release_are_not_doubled(tmp_path: Path) -> None:
    earlier = conflist(ConflistOptions())
    earlier["plugins"].append({"type": "tuning", "mtu": 1300})
    (tmp_path / CONFLIST).write_text(json.dumps(earlier))
    shape = conflist(ConflistOptions(extra=[{"type": "tuning"}]))
    write_conflist(tmp_path, shape, Installed())
    assert json.loads((tmp_path / CONFLIST).read_text()) == shape


@pytest.mark.parametrize("hairpin", [True, False])
def test_weave_nets_conflist_is_replaced(tmp_path: Path, hairpin: bool) -> None:
    weaves: dict[str, Any] = json.loads(json.dumps(WEAVES))
    weaves["plugins"][0]["hairpinMode"] = hairpin
    (tmp_path / CONFLIST).write_text(json.dumps(weaves))
    (tmp_path / "10-weave.conf").write_text("{}")
    into = Installed()
    write_conflist(tmp_path, conflist(ConflistOptions()), into)
    assert len(into.done) == 2
    assert [path.name for path in tmp_path.iterdir()] == [CONFLIST]


@pytest.mark.parametrize(
    "users",
    [
        "not JSON",
        "[]",
        json.dumps({**WEAVES, "cniVersion": "0.4.0"}),
        json.dumps({**WEAVES, "plugins": WEAVES["plugins"][:1]}),
    ],
)
def test_a_users_conflist_stays(tmp_path: Path, users: str) -> None:
    path = tmp_path / CONFLIST
    path.write_text(users)
    assert not is_managed(users.encode())
    into = Installed()
    write_conflist(tmp_path, conflist(ConflistOptions()), into)
    assert path.read_text() == users
    assert len(into.warnings) == 1
    uninstall(tmp_path, tmp_path, into)
    assert path.read_text() == users


def test_conflist_that_is_a_link(tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text(json.dumps(WEAVES))
    directory = tmp_path / "net.d"
    directory.mkdir()
    (directory / CONFLIST).symlink_to(victim)
    into = Installed()
    write_conflist(directory, conflist(ConflistOptions()), into)
    uninstall(directory, directory, into)
    assert ["stays as it is" in each for each in into.warnings] == [True, True]
    assert (directory / CONFLIST).is_symlink()
    assert json.loads(victim.read_text()) == WEAVES


def test_uninstall(plugins: Path, tmp_path: Path) -> None:
    configs = tmp_path / "net.d"
    write_conflist(configs, conflist(ConflistOptions()), Installed())
    (plugins / "portmap").write_text("another's")
    into = Installed()
    uninstall(plugins, configs, into)
    assert [path.name for path in plugins.iterdir()] == ["portmap"]
    assert list(configs.iterdir()) == []
    assert "conflist" in into.done[0]
    uninstall(plugins, configs, into)
    uninstall(tmp_path / "nowhere", tmp_path / "nowhere", into)


def test_weave_nets_files_stay_unless_they_are_meant(tmp_path: Path) -> None:
    (tmp_path / CONFLIST).write_text(json.dumps(WEAVES))
    (tmp_path / "weave-plugin-2.8.1").touch()
    (tmp_path / "weave-net").symlink_to("weave-plugin-2.8.1")
    uninstall(tmp_path, tmp_path, Installed())
    assert len(list(tmp_path.iterdir())) == 3
    uninstall(tmp_path, tmp_path, Installed(), weave_nets_too=True)
    assert list(tmp_path.iterdir()) == []


def test_names_of_another_program_stay(tmp_path: Path) -> None:
    (tmp_path / "weave-net").symlink_to("/usr/bin/something")
    uninstall(tmp_path, tmp_path, Installed())
    assert (tmp_path / "weave-net").is_symlink()


def test_records_of_a_node_that_leaves(tmp_path: Path) -> None:
    (tmp_path / "pending-del").mkdir()
    (tmp_path / "pending-del" / "c@eth0.0").touch()
    (tmp_path / "weft-data.db").touch()
    remove_records(tmp_path)
    remove_records(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["weft-data.db"]


# --- the command ----------------------------------------------------------------------------------


def setup(tmp_path: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return weft(
        "setup-cni",
        f"--plugin-dir={tmp_path / 'bin'}",
        f"--config-dir={tmp_path / 'net.d'}",
        f"--control-socket={tmp_path / 'router.sock'}",
        *arguments,
    )


@pytest.mark.slow
def test_node_that_is_not_ready(tmp_path: Path) -> None:
    done = setup(tmp_path)
    assert done.returncode == 1
    assert "the node is not ready (the node service does not respond" in done.stderr
    assert "--wait" in done.stderr
    assert (tmp_path / "bin" / "weave-net").exists()
    assert not (tmp_path / "net.d").exists()


@pytest.mark.slow
def test_install_and_uninstall(tmp_path: Path) -> None:
    extra = '[{"type": "bandwidth"}]'
    done = setup(tmp_path, "--now", "--no-hairpin", f"--extra-plugins={extra}")
    assert done.returncode == 0, done.stderr
    shape = json.loads((tmp_path / "net.d" / CONFLIST).read_text())
    assert [one["type"] for one in shape["plugins"]] == ["weave-net", "bandwidth"]
    assert shape["plugins"][0]["routerSocket"] == str(tmp_path / "cni.sock")
    assert setup(tmp_path, "--uninstall").returncode == 0
    assert list((tmp_path / "bin").iterdir()) == list((tmp_path / "net.d").iterdir()) == []


@pytest.mark.parametrize("extra", ["{", "{}", "[1]", '[{"a": 1}]'])
def test_invalid_extra_plugins(tmp_path: Path, extra: str) -> None:
    done = setup(tmp_path, "--now", f"--extra-plugins={extra}")
    assert done.returncode == 1
    assert "--extra-plugins" in done.stderr


def test_defaults_are_the_daemons() -> None:
    from weftnet.cni.service import CNI_SOCKET
    from weftnet.options import common as options

    assert str(options.DEFAULT_CONTROL_SOCKET.with_name(CNI_SOCKET)) == "/run/weave/cni.sock"
    assert str(Path(options.DEFAULT_PREFIX).parent) == "/var/lib/weave"
