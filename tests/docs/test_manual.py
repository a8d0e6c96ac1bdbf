"""Tests that the manual is complete and current.

``make docs`` and tests/test_house.py check its links.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, Page, has_shape
from tests.tree import ROOT, tracked
from weftnet.contract.warnings import WarningCode

PAGES = {str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md")}
#: Pages whose examples no test takes from the page, and why.
NOT_REPLAYED = {
    "migrate/hosts.md": "needs a running Weave Net; tests/netns adopts what that leaves on a host",
    "operate/upgrade.md": "needs two releases; tests/systemd and tests/kubernetes have their own",
}


@pytest.mark.slow
def test_generated_pages_and_chart_files_are_current(tmp_path: Path) -> None:
    subprocess.run([sys.executable, ROOT / "tools" / "reference.py", tmp_path / "docs"], check=True)
    generated = {path.relative_to(tmp_path): path.read_bytes() for path in tmp_path.rglob("*.*")}
    assert len(generated) == 7
    stale = [str(name) for name, text in generated.items() if (ROOT / name).read_bytes() != text]
    assert stale == [], "run make reference"


def test_the_navigation_has_every_page_once() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:\n")[2]
    assert sorted(re.findall(r"\S+\.md", navigation)) == sorted(PAGES)


def test_each_warning_has_its_anchor_and_severity() -> None:
    text = Page("troubleshoot/warnings.md").text
    found = re.findall(r"(?m)^### (.+)\n\n(?:\*\*(\w+)\.\*\* \S)?", text)
    assert found == [(code, code.severity.capitalize()) for code in WarningCode]


def test_the_page_of_variables_has_those_of_all_options() -> None:
    variables = set(re.findall(r"Variable: (`\w+`)", Page("reference/commands.md").text))
    assert len(variables) > 5
    assert {name for name in variables if name not in Page("reference/variables.md").text} == set()


def test_metrics_that_pages_name_exist() -> None:
    known = Page("reference/metrics.md").text
    prose = [name for name in PAGES if name.startswith(("guides", "operate", "troubleshoot"))]
    named = {each for name in prose for each in re.findall(r"\bweft_[a-z_]+", Page(name).text)}
    assert "weft_warnings" in named
    assert {name for name in named if f"`{name}`" not in known} == set()


def test_every_page_with_examples_has_a_test() -> None:
    tests = "".join(
        path.read_text(encoding="utf-8")
        for path in tracked("tests/systemd", "tests/kubernetes/*.py", "tests/runtimes/*.py")
        if path.suffix == ".py"
    )
    chapters = ("start", "migrate", "guides", "operate", "troubleshoot")
    pages = [Page(name) for name in PAGES if name.startswith(chapters)]
    untested = {
        page.name
        for page in pages
        if (page.blocks() or page.steps()) and f'Page("{page.name}"' not in tests
    }
    assert untested == set(NOT_REPLAYED)


@pytest.mark.parametrize(
    ("output", "agrees"),
    [
        ("\n<- 10.0.0.12:41234  established 7a:01:00:00:0f:02(h1) mtu=1414\nlast\n", True),
        ("-> 192.0.2.1:6783 established ce:01:00:00:00:01(h1) mtu=1438\nmore\nlast\n", True),
        ("-> 192.0.2.1:6783 pending ce:01:00:00:00:01(h1) mtu=1438\nlast\n", False),
        ("-> 192.0.2.1:6783 established ce:01:00:00:00:01(h1) mtu=1438\nlast\nmore\n", False),
        ("", False),
    ],
)
def test_a_shape_ignores_values_but_not_words(output: str, agrees: bool) -> None:
    shown = "-> 192.0.2.1:6783 established ce:01:00:00:00:01(h1) mtu=1438\n…\nlast\n"
    assert has_shape(output, shown) == agrees


#: Ways in which an example gives a password literally.
_PUBLISHES = re.compile(
    r"passw(or)?d\S* *<<|\b(echo|printf) [^$\n]*[>|] *(\S+ ){0,5}\S*passw(or)?d\b"
    r"|(WEAVE_PASSWORD(_OLD)?=|--password[ =](?!TEXT)|(literal[ =]|- )weave-passwd(-old)?="
    r"|--set(-string)? encryption\.\w*assword=|(weave-passwd|^ *\w*assword): )[\"']?\w"
)


@pytest.mark.parametrize(
    "line",
    [
        "install -m 600 /dev/stdin /etc/weft/password <<<'a phrase'",
        "echo phrase >/etc/weft/password",
        "WEAVE_PASSWORD='phrase' weft launch",
        "weft launch --password phrase",
        "--from-literal=weave-passwd=phrase",
        "--set encryption.password=phrase",
        "  password: phrase",
    ],
)
def test_a_published_password_is_recognised(line: str) -> None:
    assert _PUBLISHES.search(line)


def test_no_example_publishes_a_password() -> None:
    files = tracked("README.md", "docs", "examples", "deploy")  # the reference has the help texts
    lines = (line for file in files for line in file.read_text(errors="replace").splitlines())
    assert [line for line in lines if _PUBLISHES.search(line)] == []
