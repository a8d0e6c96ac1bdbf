"""This module writes the node's CNI files on the host, and restores them if they are deleted.

The files are the plugins and the network list (conflist). Service meshes add their plugins to that
list, so a start replaces only our own entries in it. The methods block.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.version import VERSION
from weftnet.cni import install
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.doctor.kubernetes import first_network
from weftnet.options.variables import in_pod_terms

log = logging.getLogger(__name__)

#: The name to which Cilium renames our list, repeatedly for as long as Cilium runs.
_RENAMED: Final = f"{install.CONFLIST}.cilium_bak"


class CniFiles:
    """The network list in ``networks`` and the plugins in ``plugins``.

    ``source`` is the directory with the image's reference plugins.
    """

    def __init__(
        self,
        plugins: Path,
        networks: Path,
        options: install.ConflistOptions,
        source: Path = install.OTHERS_SOURCE,
    ) -> None:
        self._plugins = plugins
        self._list = networks / install.CONFLIST
        self._options = options
        self._source = source
        self._watched: list[Path] = []
        self._missing: set[Path] = set()
        #: Why missing files are not restored; None if none is missing.
        self.warning: NodeWarning | None = None

    def check(self) -> None:
        """Install missing plugins, and check that :meth:`write` would succeed.

        Raises:
            ConfigError: a plugin is missing, or the list cannot be written.
        """
        self._provide_plugins()
        directory = self._list.parent
        if not directory.exists() or os.access(directory, os.W_OK):
            return
        with suppress(OSError, ValueError):
            found = self._list.read_bytes()
            if not install.is_managed(found) or install.is_current(found, self._shape()):
                return
        raise ConfigError(
            f"--config-dir: {directory} is read-only; make it writable on the host, or give the "
            "runtime and the volume another path (chart value cni.confDir)"
        )

    def write(self) -> None:
        """Install missing plugins and write the list; from now on watch both.

        Raises:
            ConfigError: a plugin is missing, or the list cannot be written.
        """
        self._provide_plugins()
        into = install.Installed()
        install.write_conflist(self._list.parent, self._shape(), into)
        _log(into)
        names = (*install.NAMES, *install.OTHERS, *(one["type"] for one in self._options.extra))
        self._watched = [self._list, *filter(_exists, (self._plugins / name for name in names))]

    def repair(self) -> None:
        """Restore the files that are missing now and were also missing at the previous call.

        The delay gives ``weft reset`` time to stop the node, or an installer to replace a file.
        """
        before, self._missing = self._missing, {one for one in self._watched if not _exists(one)}
        if not (missing := before & self._missing):
            self.warning = None
            return
        into = install.Installed()
        try:
            self._restore(missing, into)
            cause = "; ".join(into.warnings)
        except (ConfigError, OSError) as err:
            cause = in_pod_terms(str(err))
        if into.done:
            log.warning("deleted CNI files restored", extra=kv(what=", ".join(into.done)))
        self._missing = {one for one in self._missing if not _exists(one)}
        left = ", ".join(sorted(map(str, missing & self._missing)))
        text = f"missing on the host, and not restored: {left}"
        self.warning = NodeWarning(WarningCode.CNI_FILES_MISSING, text, cause) if left else None

    def _restore(self, missing: set[Path], into: install.Installed) -> None:
        names = {path.name for path in missing}
        if names.intersection(install.NAMES):
            install.install_plugins(self._plugins, VERSION, into)
        if names.intersection(install.OTHERS):
            install.install_others(self._plugins, self._source, into)
        if self._list not in missing:
            return
        if self._list.with_name(_RENAMED).exists() and first_network(self._list.parent):
            raise ConfigError("Cilium renames the list; remove Cilium or Weftnet from the cluster")
        install.write_conflist(self._list.parent, self._shape(), into)

    def _provide_plugins(self) -> None:
        """Install the plugins that the init container could not, or that were deleted since.

        Then check that the user's extra plugins exist.
        """
        if self._plugins.is_dir():  # always so in a pod, where it is a volume
            paths = (self._plugins / name for name in (*install.NAMES, *install.OTHERS))
            into = install.Installed()
            is_old = not install.executable(self._plugins, VERSION).exists()
            self._restore({path for path in paths if is_old or not _exists(path)}, into)
            for line in into.done:
                log.info("missing CNI plugin installed", extra=kv(what=line))
        directories = [self._plugins, *map(Path, filter(None, _cni_path().split(":")))]
        for name in (one["type"] for one in self._options.extra):
            if not any(_exists(each / name) for each in directories):
                raise ConfigError(
                    f"CNI_EXTRA_PLUGINS: the plugin {name} is not in {self._plugins}; install it "
                    "on the host, or remove it from the variable"
                )

    def _shape(self) -> dict[str, Any]:
        extra = install.extra_versions(self._options, self._plugins, _cni_path())
        return install.conflist(self._options, extra)


def _cni_path() -> str:
    return os.environ.get("CNI_PATH", "")


def _exists(path: Path) -> bool:
    """Return whether a file exists. A user's symlink counts even if its target is out of sight."""
    return os.path.exists(path) if path.name in install.NAMES else os.path.lexists(path)  # noqa: PTH110


def _log(report: install.Installed) -> None:
    for line in report.done:
        log.info("network list", extra=kv(what=line))
    for line in report.warnings:
        log.warning("network list", extra=kv(what=line))
