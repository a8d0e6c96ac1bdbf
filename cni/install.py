"""This module installs and removes a node's CNI files. Its functions block.

The files are the executable, the links that give it the plugins' names, and the network
configuration list (conflist), here called the list of plugins. The list is written last, because
a kubelet reports the network as ready as soon as the list exists.

These files decide what root runs. Therefore no file is written through a symbolic link, and each
file is replaced atomically (temporary file, fsync, rename, fsync of the directory).

The installation refuses a directory only if every user can write to it. A stricter check would
fail on many clusters, whose installers give these directories to other users and groups. It would
also protect nothing, because the runtime runs what it finds there whether or not we install.

Ref: docs/reference/cni.md#installed-files.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import stat
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.files import replace_file, sync_directory
from weftnet.cni.result import SUPPORTED, at_least
from weftnet.options.common import DEFAULT_BRIDGE

PLUGIN_DIRECTORIES: Final = (Path("/opt/cni/bin"), Path("/home/kubernetes/bin"))
CONFLIST: Final = "10-weave.conflist"
#: The directories with records of CNI calls, next to the node's state file.
RECORDS: Final = ("cni", "cni-calls", "cni-pods", "pending-del")
OLD_CONF: Final = "10-weave.conf"
#: Names under which a runtime calls the executable.
NAMES: Final = ("weave-net", "weave-ipam", "weft-host-local")
#: Directories in which podman looks for netavark's plugins, in its order.
PODMAN_DIRECTORIES: Final = tuple(
    Path(prefix, "netavark")
    for prefix in ("/usr/local/libexec", "/usr/libexec", "/usr/local/lib", "/usr/lib")
)
_PODMAN_NAME: Final = "weave"
#: A byte string that occurs in the executable of every release, and identifies it as ours.
_SIGNATURE: Final = b"/run/weave/cni.sock"
#: Paths that the executable uses when the configuration names none.
_SOCKET: Final = Path("/run/weave/cni.sock")
_PENDING: Final = Path("/var/lib/weave/pending-del")
#: Reference plugins that a runtime of Kubernetes needs as well.
OTHERS: Final = ("loopback", "bandwidth")
#: The suffix that tools/plugins.sh adds to the version of the reference plugins that it builds.
_OTHERS_SIGNATURE: Final = b"+weftnet"
#: The directory of the reference plugins in our image.
OTHERS_SOURCE: Final = Path("/usr/lib/cni")
MARKER: Final = "weaveManaged"
#: The entry that follows ``weave-net`` in the lists of Weave Net and of release 0.6.0.
PORTMAP: Final = {"type": "portmap", "capabilities": {"portMappings": True}, "snat": True}
#: The key in our plugin's entry that lists the extra plugins that we added at the user's request.
#: It distinguishes them from plugins that other programs added to the list.
_EXTRA: Final = "weaveExtraPlugins"
#: The advice in the error message if the plugin directory is read-only.
WRITABLE: Final = (
    "let the runtime use a directory that can be written to, and name it: on Kubernetes as the "
    "path of the volume cni-bin (chart value cni.binDir), elsewhere in WEAVE_CNI_PLUGIN_DIR"
)
STUB: Final = Path(__file__).resolve().parent / "stub" / "weft-cni"
#: The file name prefixes of our executables and of Weave Net's.
_OURS: Final = "weft-plugin-"
_WEAVE_NETS: Final = "weave-plugin-"
_OFFERED: Final = SUPPORTED[SUPPORTED.index("0.3.1") :]
#: The version for runtimes that do not know ``cniVersions``.
_COMMON: Final = "1.0.0"
_VERSION_TIMEOUT_S: Final = 10
_CONFIG_LEN_MAX: Final = 1 << 20


class ConflistOptions(msgspec.Struct, frozen=True):
    """The options of the network configuration list.

    The defaults apply where a path is None or ``bridge`` is "".
    """

    bridge: str = ""
    hairpin: bool = True
    extra: Sequence[Mapping[str, Any]] = ()
    router_socket: Path | None = None
    pending: Path | None = None


class Installed(msgspec.Struct):
    """A report for the user: changes that were made, and warnings, each a sentence."""

    done: list[str] = msgspec.field(default_factory=list)
    warnings: list[str] = msgspec.field(default_factory=list)


def plugin_directory(given: Path | None) -> Path:
    """Return the directory for executables: ``given``, or else the first usual one that exists.

    If no usual directory exists, return the first of ``PLUGIN_DIRECTORIES``.
    """
    if given is not None:
        return given
    return next(
        (directory for directory in PLUGIN_DIRECTORIES if directory.is_dir()), PLUGIN_DIRECTORIES[0]
    )


# Executables ------------------------------------------------------------------------------------


def executable(directory: Path, version: str) -> Path:
    """Return the path of a release's executable."""
    return directory / f"weft-plugin-{version}"


def install_plugins(directory: Path, version: str, into: Installed, stub: Path = STUB) -> None:
    """Install the executable under a name with its version, and link the plugins' names to it.

    Raises:
        ConfigError: the directory cannot be used, or the executable is missing.
    """
    if not stub.is_file():
        raise ConfigError(f"setup-cni: {stub} is missing; run tools/setup.sh, which builds it")
    _make_directory(directory, "--plugin-dir", into)
    target = executable(directory, version)
    content = stub.read_bytes()
    if not _is_same(target, content, 0o755):
        _write(target, content, 0o755, "--plugin-dir")
        into.done.append(f"{target} installed")
    for name in NAMES:
        link = directory / name
        if link.is_symlink() and os.readlink(link) == target.name:  # noqa: PTH115
            continue
        fresh = directory / f".{name}.{os.getpid()}"
        try:
            fresh.symlink_to(target.name)
            fresh.replace(link)
        except OSError as err:
            with suppress(OSError):  # a read-only file system refuses the removal, too
                fresh.unlink()
            raise _refused("--plugin-dir", link, err) from err
        into.done.append(f"{link} now links to {target.name}")
    sync_directory(directory)
    for old in _plugins_in(directory):
        if old != target:
            old.unlink(missing_ok=True)
            into.done.append(f"{old} removed")


def install_podman_plugin(directory: Path, into: Installed, stub: Path = STUB) -> None:
    """Install the executable as netavark's plugin; podman lists each file there as a driver.

    Raises:
        ConfigError: the directory cannot be used.
    """
    target, content = directory / _PODMAN_NAME, stub.read_bytes()
    _make_directory(directory, "--podman-plugin-dir", into)
    if not _is_same(target, content, 0o755):
        _write(target, content, 0o755, "--podman-plugin-dir")
        into.done.append(f"{target} installed")


def is_podman_plugin_packaged(directories: Sequence[Path] = PODMAN_DIRECTORIES) -> bool:
    """Return whether the package or ``make install`` has linked netavark's plugin to this program.

    If so, do not install a copy. A copy would hide that link, and be outdated after the next
    upgrade.
    """
    return any((directory / _PODMAN_NAME).resolve() == STUB for directory in directories)


def install_others(directory: Path, source: Path, into: Installed) -> None:
    """Copy the reference plugins that Kubernetes needs, unless the host has its own.

    Raises:
        ConfigError: a plugin cannot be written.
    """
    for name in OTHERS:
        found, target = source / name, directory / name
        exists = os.path.lexists(target)  # seen from a pod, a symlink to a host's file dangles
        if not found.is_file():
            if not exists:
                into.warnings.append(
                    f"plugin {name} is missing, both in {directory} and in {source}"
                )
        elif not exists or _is_our_copy(target):
            content = found.read_bytes()
            if not _is_same(target, content, 0o755):
                _write(target, content, 0o755, "--plugin-dir")
                into.done.append(f"{target} installed")


def _is_our_copy(plugin: Path) -> bool:
    """Return whether a reference plugin came from one of our images."""
    try:
        return not plugin.is_symlink() and _OTHERS_SIGNATURE in plugin.read_bytes()
    except OSError:
        return False


def _plugins_in(directory: Path) -> Iterator[Path]:
    for path in sorted(directory.iterdir()):
        is_named = path.name.startswith((_OURS, _WEAVE_NETS))
        if is_named and path.is_file() and not path.is_symlink():
            yield path


# Configuration ----------------------------------------------------------------------------------


def extra_versions(options: ConflistOptions, directory: Path, path: str = "") -> list[str]:
    """Return the CNI versions that all extra plugins support; ``path`` is in CNI_PATH's form.

    A runtime calls every plugin of a list with one version. A plugin that does not respond here
    may still run on the host, and is assumed to support the versions up to 1.0.0.

    Raises:
        ConfigError: the host can start no process now.
    """
    common = list(_OFFERED)
    for plugin in options.extra:
        known = _versions(plugin["type"], directory, path)
        common = [one for one in common if (one in known if known else at_least(_COMMON, one))]
    return common


def _versions(name: str, directory: Path, path: str) -> list[str] | None:
    if "/" in name:  # runtimes refuse such a type
        return None
    for part in (directory, *map(Path, filter(None, path.split(":")))):
        plugin = part / name
        if not plugin.is_file():
            continue
        try:
            done = subprocess.run(
                [str(plugin)],
                input=json.dumps({"cniVersion": _COMMON}).encode(),
                env={"CNI_COMMAND": "VERSION", "CNI_PATH": str(directory)},
                capture_output=True,
                check=True,
                timeout=_VERSION_TIMEOUT_S,
            )
            known = json.loads(done.stdout)["supportedVersions"]
            return [one for one in _OFFERED if one in known]
        except BlockingIOError as err:  # no free process ID, which says nothing about the plugin
            raise ConfigError(f"{plugin} cannot be started: {err.strerror}") from err
        except OSError, ValueError, KeyError, TypeError, subprocess.SubprocessError:
            return None
    return None


def parse_plugins(text: str, option: str) -> tuple[Mapping[str, Any], ...]:
    """Read the plugins that the user wants to run after ours: a JSON list, or an empty text.

    Raises:
        ConfigError: ``text`` is something else; the message names ``option``.
    """
    if not text.strip():
        return ()
    try:
        found = json.loads(text)
    except ValueError as err:
        raise ConfigError(f"{option}: not valid JSON: {err}") from err
    if not isinstance(found, list) or not all(
        isinstance(one, dict) and isinstance(one.get("type"), str) for one in found
    ):
        raise ConfigError(f'{option}: give a list of objects that have a "type"')
    return tuple(found)


def conflist(options: ConflistOptions, extra: Sequence[str] = _OFFERED) -> dict[str, Any]:
    """Return the list of plugins; ``extra`` is the result of :func:`extra_versions`."""
    versions = list(extra or _OFFERED)
    newest = [one for one in versions if at_least(_COMMON, one)]
    ours: dict[str, Any] = {"type": "weave-net", "hairpinMode": options.hairpin, MARKER: True}
    # The runtime then passes the pod's annotations, so that a pod's fixed address is known even
    # while the Kubernetes API is unreachable.
    ours["capabilities"] = {"io.kubernetes.cri.pod-annotations": True}
    if all(one["type"] != "portmap" for one in options.extra):
        ours["capabilities"]["portMappings"] = True
    if options.bridge not in ("", DEFAULT_BRIDGE):
        ours["bridge"] = options.bridge
    if options.router_socket not in (None, _SOCKET):
        ours["routerSocket"] = str(options.router_socket)
    if options.pending not in (None, _PENDING):
        ours["pendingDir"] = str(options.pending)
    if options.extra:
        ours[_EXTRA] = [one["type"] for one in options.extra]
    return {
        "cniVersion": newest[-1] if newest else versions[0],
        "cniVersions": versions,
        "name": "weave",
        "plugins": [ours, *map(dict, options.extra)],
    }


def write_conflist(directory: Path, shape: Mapping[str, Any], into: Installed) -> None:
    """Write our entries into the list of plugins, unless the user has replaced that list.

    Raises:
        ConfigError: the list cannot be written.
    """
    _make_directory(directory, "--config-dir", into)
    path = directory / CONFLIST
    found = _read(path)
    if found is not None and not is_managed(found):
        into.warnings.append(
            f"{path} is not managed by weft and stays as it is; remove it to get a new one"
        )
        return
    if found is None or not is_current(found, shape) or path.stat().st_mode & 0o022:
        merged = shape if found is None else _merge(json.loads(found), shape)
        _write(path, json.dumps(merged, indent=4).encode() + b"\n", 0o600, "--config-dir")
        into.done.append(f"{path} written")
    old = directory / OLD_CONF
    if old.exists() and not old.is_symlink():
        old.unlink()
        into.done.append(f"{old} removed")
        sync_directory(directory)


def is_current(content: bytes, shape: Mapping[str, Any]) -> bool:
    """Return whether our entries in the list ``content`` equal those of the desired ``shape``."""
    found: dict[str, Any] = json.loads(content)
    return _merge(found, shape) == found


def _merge(found: Mapping[str, Any], shape: Mapping[str, Any]) -> dict[str, Any]:
    """Return the desired list ``shape``, plus the plugins and keys that others added to ``found``.

    Service meshes, for example, add their plugins to the list.
    """
    plugins, wanted = list(shape["plugins"]), [one["type"] for one in shape["plugins"]]
    extra = next((one.get(_EXTRA) for one in found["plugins"] if one.get(MARKER)), None)
    # A stored list may lack the key _EXTRA, and yet have the same extra plugins from us.
    ours = ["weave-net", *(extra if isinstance(extra, list) else plugins[0].get(_EXTRA, []))]
    if "portmap" not in ours:  # it would publish the ports a second time
        ours.append("portmap")
    merged, insert_at = [], 0
    for one in found["plugins"]:
        if (kind := one.get("type")) not in ours:
            merged.append(one)
            continue
        ours.remove(kind)
        if kind in wanted and plugins:
            merged.append(plugins.pop(0))
            insert_at = len(merged)
    merged[insert_at:insert_at] = plugins
    result = {**found, **shape, "plugins": merged}
    if len(merged) > len(wanted) and found.get("cniVersion") in shape["cniVersions"]:
        # Plugins that others added are only known to work with the versions that the list had.
        had = listed if isinstance(listed := found.get("cniVersions"), list) else []
        result["cniVersion"] = version = found["cniVersion"]
        result["cniVersions"] = [one for one in shape["cniVersions"] if one in (version, *had)]
    return result


def is_managed(content: bytes) -> bool:
    """Return whether we may change a list of plugins.

    We may if the list has our key ``MARKER``, or if it is exactly the list that Weave Net writes.
    """
    try:
        shape = json.loads(content)
        first, *others = shape["plugins"]
        if [one for one in (first, *others) if one.get(MARKER) is True]:
            return True
        plain = {key: value for key, value in first.items() if key != "hairpinMode"}
        return (
            set(shape) == {"cniVersion", "name", "plugins"}
            and (shape["cniVersion"], shape["name"]) == ("0.3.0", "weave")
            and plain == {"name": "weave", "type": "weave-net"}
            and others == [PORTMAP]
        )
    except ValueError, KeyError, TypeError, AttributeError:
        return False


# Removal ----------------------------------------------------------------------------------------


def uninstall(
    plugins: Path, configs: Path, into: Installed, *, weave_nets_too: bool = False
) -> None:
    """Remove the files of :func:`install_plugins` and :func:`write_conflist`, the list first.

    Weave Net's list and links have the same names, and stay unless ``weave_nets_too`` is set.

    Raises:
        ConfigError: a file cannot be removed.
    """
    path = configs / CONFLIST
    found = _read(path)
    if found is not None and is_managed(found) and (weave_nets_too or MARKER.encode() in found):
        _remove(path, into)
    elif found is not None:
        into.warnings.append(f"{path} is not managed by weft and stays as it is")
    if not plugins.is_dir():
        return
    names = [path.name for path in _plugins_in(plugins)]
    ours = [name for name in names if weave_nets_too or name.startswith(_OURS)]
    for name in NAMES:
        link = plugins / name
        if link.is_symlink() and os.readlink(link).rpartition("/")[2] in ours:  # noqa: PTH115
            _remove(link, into)
    for name in ours:
        _remove(plugins / name, into)


def uninstall_others(plugins: Path, configs: Path, into: Installed) -> None:
    """Remove the copies of :func:`install_others`, unless a list is left that may rely on them.

    Raises:
        ConfigError: a file cannot be removed.
    """
    if any(path.suffix in (".conf", ".conflist", ".json") for path in configs.glob("*")):
        return
    for name in (*OTHERS, "portmap"):  # the image of release 0.6.0 had portmap
        if _is_our_copy(plugins / name):
            _remove(plugins / name, into)


def uninstall_podman_plugin(directory: Path, into: Installed) -> None:
    """Remove the file that :func:`install_podman_plugin` installed.

    Raises:
        ConfigError: the file cannot be removed.
    """
    path = directory / _PODMAN_NAME
    if path.is_file() and not path.is_symlink() and _SIGNATURE in path.read_bytes():
        _remove(path, into)


def remove_records(directory: Path) -> None:
    """Remove the records of CNI calls from the directory of the node's state, when the node leaves.

    Raises:
        ConfigError: a record cannot be removed.
    """
    for name in RECORDS:
        try:
            shutil.rmtree(directory / name)
        except FileNotFoundError:
            continue
        except OSError as err:
            raise _refused("--db-prefix", directory / name, err) from err


# Files ------------------------------------------------------------------------------------------


def _refused(option: str, path: Path, err: OSError) -> ConfigError:
    remedy = f"; {WRITABLE}" if err.errno == errno.EROFS and option == "--plugin-dir" else ""
    return ConfigError(f"{option}: {path}: {err.strerror or err}{remedy}")


def _make_directory(directory: Path, option: str, into: Installed) -> None:
    """Create a directory if it is missing, and check who can write to it."""
    try:
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
        found = directory.stat()
    except OSError as err:
        raise _refused(option, directory, err) from err
    if found.st_mode & stat.S_IWOTH:
        raise ConfigError(
            f"{option}: every user can write to {directory}, and so run programs as root; run "
            f"'chmod o-w {directory}' on the host"
        )
    writers = [f"user {found.st_uid}"] if found.st_uid not in (0, os.geteuid()) else []
    if found.st_mode & stat.S_IWGRP and found.st_gid not in (0, os.getegid()):
        writers.append(f"group {found.st_gid}")
    if writers:
        into.warnings.append(
            f"{' and '.join(writers)} can write to {directory}, and so run programs as root"
        )


def _read(path: Path) -> bytes | None:
    """Read a list of plugins; return None if it is missing.

    A symbolic link was made by the user. It is reported as empty, so that it counts as not ours.
    """
    if path.is_symlink():
        return b""
    try:
        with path.open("rb") as file:
            return file.read(_CONFIG_LEN_MAX)
    except FileNotFoundError:
        return None
    except OSError as err:
        raise _refused("--config-dir", path, err) from err


def _is_same(path: Path, content: bytes, mode: int) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    found = path.stat()
    return stat.S_IMODE(found.st_mode) == mode and path.read_bytes() == content


def _write(path: Path, content: bytes, mode: int, option: str) -> None:
    try:
        replace_file(path, content, mode, writer=os.getpid())
    except OSError as err:
        raise _refused(option, path, err) from err
    if not _is_same(path, content, mode):
        raise ConfigError(
            f"{option}: {path} changed while it was written; does another program write to it?"
        )


def _remove(path: Path, into: Installed) -> None:
    try:
        path.unlink(missing_ok=True)
        sync_directory(path.parent)
    except OSError as err:
        raise _refused("setup-cni", path, err) from err
    into.done.append(f"{path} removed")
