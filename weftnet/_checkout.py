"""Imports in a checkout, where some subpackages are symbolic links."""

import os
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder


class LinkFinder:
    """Imports a linked subpackage by its real path, so that git knows the files of a traceback."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, _target: object = None, /
    ) -> ModuleSpec | None:
        """Return the spec of ``weftnet.NAME`` if that is a link, and leave all else to others."""
        parent, _, child = name.rpartition(".")
        if parent != "weftnet" or not path or not os.path.islink(link := f"{path[0]}/{child}"):  # noqa: PTH114
            return None
        return PathFinder.find_spec(name, [os.path.realpath(f"{link}/..")])
