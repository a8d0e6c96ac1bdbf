"""An import hook for a git checkout, where some subpackages of ``weftnet`` are symbolic links."""

import os
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder


class LinkFinder:
    """A finder that imports a linked subpackage by its real path.

    A traceback then shows each file under the path by which git knows it.
    """

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, _target: object = None, /
    ) -> ModuleSpec | None:
        """Return the spec of ``weftnet.NAME`` if it is a link, and None for any other module."""
        parent, _, child = name.rpartition(".")
        if parent != "weftnet" or not path or not os.path.islink(link := f"{path[0]}/{child}"):  # noqa: PTH114
            return None
        return PathFinder.find_spec(name, [os.path.realpath(f"{link}/..")])
