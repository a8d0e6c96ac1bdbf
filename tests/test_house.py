"""The house rules that no linter knows: who imports whom, what is shipped, what is declared where.

Source of truth for the arrows: the table "Who may import whom" of the style guide, repeated below.
"""

from __future__ import annotations

import ast
import importlib.metadata
import os
import re
import subprocess
import sys
import tomllib
import zipfile
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parent.parent

#: Room → rooms it may import, besides itself.
ARROWS: dict[str, set[str]] = {
    "base": set(),
    "cluster": {"base"},
    "lab": {"base"},
    "linux": {"base"},
    "native": {"base"},
    "capture": {"base", "linux", "native"},
    "crypto": {"base", "native"},
    "state": {"base", "linux"},
    "mesh": {"base", "crypto"},
    "router": {"base", "capture", "crypto", "linux", "native"},
    "nameserver": {"base", "linux", "mesh", "state"},
    "ipam": {"base", "mesh", "state"},
    "ui": {"base", "ipam"},
    "host": {"base", "ipam", "linux", "state"},
    "containers": {"base", "host", "ipam", "linux", "state"},
    "cni": {"base", "containers", "host", "ipam", "linux", "state"},
    "doctor": {"base", "cni", "host", "linux"},
    "policy": {"base", "cluster", "host", "linux", "mesh"},
    "control": {
        "base",
        "cluster",
        "cni",
        "containers",
        "crypto",
        "doctor",
        "host",
        "ipam",
        "linux",
        "mesh",
        "nameserver",
        "policy",
        "state",
        "ui",
    },
    "cli": {
        "base",
        "cni",
        "containers",
        "control",
        "doctor",
        "host",
        "ipam",
        "linux",
        "mesh",
        "policy",
        "state",
    },
}
FREE = ("bench", "tests")
LINES_MAX = 1000
C_LINES_MAX = 400
FILES_MAX = 20

METADATA: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
PACKAGES: list[str] = METADATA["tool"]["setuptools"]["packages"]
ROOMS = sorted({package.split(".")[1] for package in PACKAGES if "." in package})


def python_files(folder: str) -> list[Path]:
    return sorted(
        path for path in (ROOT / folder).rglob("*.py") if "build" not in path.parts[-3:-1]
    )


def room_of(module: str) -> str:
    """Return the room of a module, or the first part of a foreign module's name."""
    top, _, rest = module.partition(".")
    return rest.partition(".")[0] if top == "weftnet" else top


def imported_rooms(path: Path, room: str) -> set[tuple[int, str]]:
    """Return the line and the room of every import in a file, even inside functions."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"), str(path))):
        if isinstance(node, ast.Import):
            found |= {(node.lineno, room_of(alias.name)) for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            found.add((node.lineno, room if node.level else room_of(node.module or "")))
        elif (
            isinstance(node, ast.Call)
            and ast.unparse(node.func) in ("importlib.import_module", "import_module", "__import__")
            and node.args
            and isinstance(node.args[0], ast.Constant)
        ):
            found.add((node.lineno, room_of(str(node.args[0].value))))
    return found


def wrong_arrows(room: str, files: list[Path]) -> list[str]:
    ours = {*ARROWS, *FREE}
    return [
        f"{path.relative_to(ROOT) if path.is_relative_to(ROOT) else path}:{line}: {room} → {name}"
        for path in files
        for line, name in sorted(imported_rooms(path, room))
        if name in ours and name != room and name not in ARROWS[room]
    ]


@pytest.mark.parametrize("room", sorted(ARROWS))
def test_import_arrows(room: str) -> None:
    assert wrong_arrows(room, python_files(room)) == []


def test_the_arrow_test_sees_arrows(tmp_path: Path) -> None:
    source = tmp_path / "sneaky.py"
    source.write_text(
        "def late():\n    import weftnet.router.pipeline\n    from weftnet.lab import plan\n"
        "    import importlib\n    importlib.import_module('weftnet.capture.tap')\n"
    )
    assert [line.partition(": ")[2] for line in wrong_arrows("control", [source])] == [
        "control → router",
        "control → lab",
        "control → capture",
    ]


def test_every_room_is_known() -> None:
    with_code = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    assert with_code == {*ARROWS, *FREE, "weftnet"}
    assert set(ROOMS) == set(ARROWS)


@pytest.mark.parametrize("folder", [*sorted(ARROWS), *FREE])
def test_every_folder_with_python_is_a_package(folder: str) -> None:
    folders = {path.parent for path in python_files(folder)}
    lacking = [
        str(path.relative_to(ROOT)) for path in folders if not (path / "__init__.py").exists()
    ]
    assert lacking == []


def test_every_package_is_shipped() -> None:
    found = {"weftnet"} | {
        "weftnet." + path.parent.relative_to(ROOT).as_posix().replace("/", ".")
        for room in ARROWS
        for path in (ROOT / room).rglob("__init__.py")
    }
    assert found == set(PACKAGES)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel from a copy of the tree without build products."""
    copy = tmp_path_factory.mktemp("wheel") / "copy"
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    ).stdout.split("\n")
    for name in filter(None, listed):
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_symlink():
            (copy / name).symlink_to((ROOT / name).readlink())
        elif (ROOT / name).is_file():
            (copy / name).write_bytes((ROOT / name).read_bytes())
    out = copy.parent / "out"
    code = f"from setuptools import build_meta; build_meta.build_wheel({str(out)!r})"
    out.mkdir()
    environment = {name: value for name, value in os.environ.items() if name != "WEFT_SANITIZE"}
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=copy,
        capture_output=True,
        text=True,
        check=False,
        env=environment,
    )
    assert done.returncode == 0, done.stderr
    (built,) = out.glob("*.whl")
    return built


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_wheel_holds_the_rooms_and_nothing_else(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    tops = {name.partition("/")[0] for name in names}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"weftnet"}
    assert {name.split("/")[1] for name in names if name.count("/") > 1} >= set(ROOMS)
    assert [name for name in names if re.fullmatch(r"weftnet/native/_datapath\..*\.so", name)]
    assert "weftnet/native/_datapath.pyi" in names
    assert "weftnet/cni/stub/weft-cni" in names
    assert "weftnet/ui/assets/page.js" in names


def test_no_dependency_owns_a_name_of_ours() -> None:
    owners = importlib.metadata.packages_distributions()
    foreign = {name: set(owners.get(name, [])) - {"weftnet"} for name in ("weftnet", *FREE)}
    assert {name: owner for name, owner in foreign.items() if owner} == {}


def test_every_room_has_its_import_name() -> None:
    linked = {
        path.name: path.readlink() for path in (ROOT / "weftnet").iterdir() if path.is_symlink()
    }
    assert linked == {room: Path("..", room) for room in ARROWS}


def test_version_has_one_source() -> None:
    assert importlib.metadata.version("weftnet") == METADATA["project"]["version"]


@pytest.mark.parametrize("folder", [*sorted(ARROWS), *FREE])
def test_no_python_file_is_too_long(folder: str) -> None:
    too_long = {
        str(path.relative_to(ROOT)): lines
        for path in python_files(folder)
        if (lines := len(path.read_text(encoding="utf-8").splitlines())) > LINES_MAX
    }
    assert too_long == {}


def test_no_c_file_is_too_long() -> None:
    too_long = {
        path.name: lines
        for folder in ("native/src", "cni/stub")
        for path in sorted((ROOT / folder).rglob("*.[ch]"))
        if (lines := len(path.read_text(encoding="utf-8").splitlines())) > C_LINES_MAX
    }
    assert too_long == {}


def test_no_build_product_is_committed() -> None:
    assert tracked("*.so", "*.o", "*.pyc", "*_datapath.c", "*_datapath.pyi") == []


def tracked(*patterns: str) -> list[Path]:
    argv = ["git", "ls-files", *patterns]
    listed = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=True)
    return [ROOT / name for name in listed.stdout.split()]


def test_no_folder_has_too_many_files() -> None:
    """Folders of samples are not read file by file, so they may have more."""
    counts = Counter(
        path.parent
        for path in tracked()
        if path.is_file() and not {"corpus", "vectors"} & set(path.parts)
    )
    assert {folder: count for folder, count in counts.items() if count > FILES_MAX} == {}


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


def test_no_docstring_continues_the_name() -> None:
    """A docstring says by itself what something is or does."""
    begins = re.compile(r'^ *"""(Who|What|Of|Those|Its|When|Always|Nobody) ', re.MULTILINE)
    assert [file for file in tracked("*.py") if begins.search(file.read_text("utf-8"))] == []
