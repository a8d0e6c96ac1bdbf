"""This program lists the modules that a process may import later, but has not pinned.

    late_imports.py ROLE

A process pins its files at the start, so that an upgrade on disk cannot change what it imports
later. The program loads the role's first modules and pins the files, as the real process does. Then
it runs every import in the code, including the imports inside functions.
"""

from __future__ import annotations

import ast
import importlib
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from weftnet.base import pinned_files

#: The modules whose code each process runs once it has started.
_FIRST = {
    "SUPERVISOR": ["weftnet.cli.launch.supervisor", "weftnet.control.node_lock"],
    "ROUTER": ["weftnet.router.daemon"],
    "CONTROL": ["weftnet.control.daemon"],
}
_LATER = {
    "ROUTER": ["uvloop"],
    "CONTROL": ["uvloop", "weftnet.control.control", "weftnet.kube_pod.outside"],
}
#: A running node calls nothing in these; commands do.
_OF_COMMANDS = {"weftnet.cli.entry", "weftnet.containers.runtimes.cri.client"}
#: Only a pod imports these, and the files of its image do not change.
_OF_PODS = {"weftnet.kube_pod.replacement"}


def _imports(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (each.name for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield str(node.module)
        yield from (f"{node.module}:{each.name}" for each in node.names)
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from _imports(child)


def _load(target: str) -> str:
    """Run ``import MODULE`` or, for MODULE:NAME, ``from MODULE import NAME``; return the module."""
    module, _, name = target.partition(":")
    __import__(module, fromlist=[name] if name else [])
    with suppress(AttributeError):  # a package may import the name only now
        getattr(sys.modules[module], name)
    return f"{module}.{name}" if f"{module}.{name}" in sys.modules else module


def main(role: str) -> None:
    for name in _FIRST[role]:
        importlib.import_module(name)
    pinned_files.pin(getattr(pinned_files, role))
    early = set(sys.modules)
    waiting = [*_FIRST[role], *_LATER.get(role, ())]
    seen: set[str] = set()
    while waiting:
        if (target := waiting.pop()).partition(":")[0] in _OF_COMMANDS | _OF_PODS:
            continue
        if (name := _load(target)) not in seen and name.startswith("weftnet."):
            seen.add(name)
            if (file := getattr(sys.modules[name], "__file__", "")).endswith(".py"):
                waiting += _imports(ast.parse(Path(file).read_bytes()))
    for name in sorted(set(sys.modules) - early - {"__mp_main__"}):
        spec = getattr(sys.modules[name], "__spec__", None)
        if spec is not None and spec.has_location and spec.origin not in pinned_files._pins:
            print(name)
    print(f"{len(seen)} modules followed")


if __name__ == "__main__":
    main(sys.argv[1])
