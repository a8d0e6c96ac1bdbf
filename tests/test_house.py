"""Tests of the repository's structure: permitted imports, shipped packages, and the manual's links.

We check the imports ourselves, because import-linter (2.18) does not see a module that is loaded by
``importlib.import_module("name")`` or ``__import__("name")``.
"""

from __future__ import annotations

import ast
import importlib.metadata
import re
from pathlib import Path

import pytest

from tests.tree import IS_CLONE, METADATA, ROOT, sources, tracked

#: Package → the packages that it may import, besides itself.
ALLOWED_IMPORTS: dict[str, set[str]] = {
    "base": set(),
    "contract": {"base"},
    "linux": {"base", "native"},
    "native": {"base"},
    "kube_api": {"base", "contract", "linux"},
    "ui": {"base", "contract"},
    "lab": {"base", "contract", "linux", "options"},
    "options": {"base", "linux"},
    "state": {"base", "linux"},
    "capture": {"base", "linux", "native"},
    "crypto": {"base", "native"},
    "mesh": {"base", "contract", "crypto", "options"},
    "members": {"base", "contract", "crypto", "mesh", "state"},
    "router": {"base", "capture", "contract", "crypto", "linux", "native", "options"},
    "ipam": {"base", "contract", "mesh", "options", "state"},
    "nameserver": {
        "base",
        "containers",
        "contract",
        "host",
        "linux",
        "mesh",
        "networks",
        "options",
        "state",
    },
    "networks": {"base", "contract", "ipam", "mesh", "state"},
    "host": {"base", "contract", "ipam", "linux", "options", "state"},
    "containers": {"base", "contract", "host", "ipam", "linux", "networks", "options", "state"},
    "policy": {"base", "kube_api", "contract", "host", "linux", "mesh"},
    "cni": {"base", "containers", "contract", "host", "ipam", "linux", "options", "state"},
    "api": {
        "base",
        "containers",
        "contract",
        "host",
        "ipam",
        "linux",
        "members",
        "mesh",
        "nameserver",
        "options",
        "policy",
        "state",
        "ui",
    },
    "migration": {
        "base",
        "cni",
        "containers",
        "contract",
        "host",
        "ipam",
        "linux",
        "options",
        "state",
    },
    "docker": {
        "api",
        "base",
        "containers",
        "contract",
        "host",
        "ipam",
        "linux",
        "nameserver",
        "networks",
        "state",
    },
    "doctor": {"base", "cni", "containers", "contract", "host", "linux", "migration", "options"},
    "control": {
        "api",
        "base",
        "capture",
        "cni",
        "containers",
        "contract",
        "crypto",
        "docker",
        "doctor",
        "host",
        "ipam",
        "linux",
        "members",
        "mesh",
        "migration",
        "nameserver",
        "networks",
        "options",
        "state",
    },
    "kube_pod": {
        "api",
        "base",
        "kube_api",
        "cni",
        "containers",
        "contract",
        "control",
        "crypto",
        "doctor",
        "host",
        "ipam",
        "linux",
        "members",
        "mesh",
        "migration",
        "options",
        "policy",
        "state",
    },
    "cli": {
        "api",
        "base",
        "cni",
        "containers",
        "contract",
        "control",
        "docker",
        "doctor",
        "host",
        "ipam",
        "kube_pod",
        "linux",
        "members",
        "mesh",
        "migration",
        "options",
        "policy",
        "state",
    },
}
#: The modules of the mesh that other packages may import. All others are private to the mesh, among
#: them its core, its connections and its gossip router.
MESH_MODULES = {
    # Running a mesh, giving it commands, and receiving its events.
    *("interface", "node", "options", "events"),
    # Owning a gossip channel.
    *("gossip.gossip", "gossip.pending", "gossip.table", "gossip.replication", "gossip.peer_info"),
    # The format of DNS gossip, which the mesh reads in order to relay it.
    *("gossip.dns_wire", "gossip.dns_relay"),
    # Handshakes and sockets, for joins and streams, which use the mesh port.
    *("connection.intro", "connection.key_handshake", "stream_handshake", "listener", "transport"),
    # Types, constants and helpers.
    *("connection.close_reason", "dialer", "endpoints", "lookup", "targets", "timers"),
    *("topology.changes", "topology.departures", "topology.peer", "topology.peers"),
    "topology.topology",
}
#: These packages may import anything, and the product may not import them.
FREE = ("bench", "tests")
#: The packages at the root of the repository; all others are in weftnet/.
AT_ROOT = ("capture", "cni", "crypto", "native", "router")
SHIPPED: list[str] = METADATA["tool"]["setuptools"]["packages"]


def directory_of(package: str) -> Path:
    return ROOT / package if package in (*AT_ROOT, *FREE) else ROOT / "weftnet" / package


def python_files(package: str) -> list[Path]:
    files = sorted(directory_of(package).rglob("*.py"))
    assert files
    return files


def package_of(module: str) -> str:
    """Return the package of a module, or the first part of a third-party module's name."""
    top, _, rest = module.partition(".")
    return rest.partition(".")[0] if top == "weftnet" else top


def imported_packages(path: Path, package: str) -> set[tuple[int, str]]:
    """Return the line and the package of every import in a file, even inside functions."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"), str(path))):
        if isinstance(node, ast.Import):
            found |= {(node.lineno, package_of(alias.name)) for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            modules = (f"{node.module}.{alias.name}" for alias in node.names)
            found |= {(node.lineno, package if node.level else package_of(m)) for m in modules}
        elif (
            isinstance(node, ast.Call)
            and ast.unparse(node.func) in ("importlib.import_module", "import_module", "__import__")
            and node.args
            and isinstance(node.args[0], ast.Constant)
        ):
            found.add((node.lineno, package_of(str(node.args[0].value))))
    return found


def forbidden_imports(package: str, files: list[Path]) -> list[str]:
    ours = {*ALLOWED_IMPORTS, *FREE}
    return [
        f"{path}:{line}: {package} → {name}"
        for path in files
        for line, name in sorted(imported_packages(path, package))
        if name in ours and name != package and name not in ALLOWED_IMPORTS[package]
    ]


@pytest.mark.slow
@pytest.mark.parametrize("package", sorted(ALLOWED_IMPORTS))
def test_a_package_imports_only_what_it_may(package: str) -> None:
    assert forbidden_imports(package, python_files(package)) == []


def test_every_form_of_a_forbidden_import_is_found(tmp_path: Path) -> None:
    source = tmp_path / "sneaky.py"
    source.write_text(
        "def late():\n    import weftnet.router.pipeline\n    from weftnet.lab import plan\n"
        "    import importlib\n    importlib.import_module('weftnet.kube_pod.spare')\n"
        "    from weftnet import cli\n"
    )
    assert [line.partition(": ")[2] for line in forbidden_imports("control", [source])] == [
        "control → router",
        "control → lab",
        "control → kube_pod",
        "control → cli",
    ]


def imported_mesh_modules(path: Path) -> set[str]:
    """Return the modules of the mesh that a file imports, named as in MESH_MODULES."""
    names: list[str] = []
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"), str(path))):
        if isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            is_package = ROOT.joinpath(*node.module.split(".")).is_dir()
            names += (
                f"{node.module}.{one.name}" if is_package else node.module for one in node.names
            )
    prefix = "weftnet.mesh."
    return {name.removeprefix(prefix) for name in names if name.startswith(prefix)}


@pytest.mark.slow
def test_other_packages_import_only_the_public_modules_of_the_mesh() -> None:
    imports = {
        (str(path.relative_to(ROOT)), module)
        for package in ALLOWED_IMPORTS
        if "mesh" in ALLOWED_IMPORTS[package]
        for path in python_files(package)
        for module in imported_mesh_modules(path)
    }
    assert sorted(each for each in imports if each[1] not in MESH_MODULES) == []
    assert MESH_MODULES - {module for _, module in imports} == set(), "remove unused entries"


def test_every_package_is_known() -> None:
    assert {path.parent.name for path in ROOT.glob("weftnet/*/__init__.py")} == set(ALLOWED_IMPORTS)
    assert {path.parent.name for path in ROOT.glob("*/__init__.py")} == {*AT_ROOT, *FREE, "weftnet"}


def test_every_package_is_shipped() -> None:
    found = {"weftnet"} | {
        ".".join(("weftnet", package, *path.parent.relative_to(directory_of(package)).parts))
        for package in ALLOWED_IMPORTS
        for path in python_files(package)
    }
    assert found == set(SHIPPED)


def test_no_dependency_provides_one_of_our_top_level_packages() -> None:
    owners = importlib.metadata.packages_distributions()
    foreign = {name: set(owners.get(name, [])) - {"weftnet"} for name in ("weftnet", *FREE)}
    assert {name: owner for name, owner in foreign.items() if owner} == {}


@pytest.mark.skipif(not IS_CLONE, reason="needs git and a clone")
@pytest.mark.parametrize("patterns", [(), ("*.md",), ("docs/*.md", "tools", "Makefile")])
def test_without_git_the_same_files_are_found(patterns: tuple[str, ...]) -> None:
    options = ("--cached", "--others", "--exclude-from=.gitignore")
    assert set(sources(*patterns)) == set(tracked(*options, *patterns))


def test_every_link_of_a_page_leads_somewhere() -> None:
    links = [
        (page, (page.parent / target if target else page), anchor)
        for page in tracked("*.md")
        for target, anchor in re.findall(
            r"\]\(([\w./-]*)(?:#([\w-]+))?\)", page.read_text(encoding="utf-8")
        )
    ]
    assert len(links) > 100
    assert [
        (page, target, anchor)
        for page, target, anchor in links
        if not target.exists() or (anchor and anchor not in anchors_of(target))
    ] == []


def test_every_path_that_the_manual_names_exists() -> None:
    named = {
        (page.name, path)
        for page in tracked("docs/*.md", "README.md", "CONTRIBUTING.md")
        for path in re.findall(
            r"`((?:weftnet|capture|cni|native|router|tests|tools|deploy|examples)/[\w./-]*)`",
            page.read_text(encoding="utf-8"),
        )
    }
    assert len(named) > 100
    assert sorted(each for each in named if not (ROOT / each[1]).exists()) == []


def anchors_of(page: Path) -> set[str]:
    """Return the anchors that GitHub makes for the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    texts = [re.sub(r"[^\w\- ]", "", heading.lower()) for heading in headings]
    return {text.strip().replace(" ", "-") for text in texts}


def test_every_cited_heading_exists() -> None:
    listed = tracked("*.py", "*.c", "*.h", "*.md", "*.sh")
    docs = ROOT / "docs"
    known = {str(path.relative_to(docs)): anchors_of(path) for path in docs.rglob("*.md")}
    cited = [
        (file, page, anchor)
        for file in listed
        for page, anchor in re.findall(
            r"docs/((?:\w+/)?[\w-]+\.md)#([\w-]+)", file.read_text(encoding="utf-8")
        )
    ]
    assert len(cited) > 100
    assert [each for each in cited if each[2] not in known.get(each[1], set())] == []
