"""Tests that a process keeps importing its own release while an installer replaces the files."""

from __future__ import annotations

import compileall
import os
import py_compile
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.tree import ROOT

pytestmark = pytest.mark.slow

#: Pins the package ``demo``, waits for a line, and prints the value of the expression in it.
_PROCESS = """
from importlib import import_module as load
from weftnet.base import pinned_files
pinned_files.pin(["demo"])
print("pinned", flush=True)
print(eval(input()))
"""
_LIBRARY = "int release(void) { return RELEASE; }"
_EXTENSION = """
#include <Python.h>
int release(void);
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, "fast"};
PyMODINIT_FUNC PyInit_fast(void) {
    PyObject *module = PyModule_Create(&definition);
    PyModule_AddIntConstant(module, "RELEASE", release());
    return module;
}
"""


def _install(site: Path, release: int) -> None:
    """Replace the package as an installer does, with bytecode as in Weftnet's packages."""
    shutil.rmtree(site, ignore_errors=True)
    (site / "demo/assets").mkdir(parents=True)
    (site / "demo/assets/page.css").write_text(str(release))
    for name in ("__init__", "late", f"only_in_{release}"):
        (site / f"demo/{name}.py").write_text(f"RELEASE = {release}\n")
    mode = py_compile.PycInvalidationMode.UNCHECKED_HASH
    compileall.compile_dir(site, quiet=2, invalidation_mode=mode)


def _start(site: Path) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", _PROCESS],
        env=os.environ | {"PYTHONPATH": f"{ROOT}:{site}"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def _until_pinned(process: subprocess.Popen[str]) -> None:
    assert process.stdout is not None
    assert process.stdout.readline() == "pinned\n"


def _value(process: subprocess.Popen[str], expression: str) -> str:
    return process.communicate(f"{expression}\n", timeout=30)[0].strip()


def test_modules_and_assets_are_those_of_the_start(tmp_path: Path) -> None:
    site = tmp_path / "site"
    _install(site, 1)
    with _start(site) as process:
        _until_pinned(process)
        _install(site, 2)
        installed = {path: path.read_bytes() for path in site.rglob("*.*")}
        modules = "[load(f'demo{name}').RELEASE for name in ('', '.late', '.only_in_1')]"
        asset = f"pinned_files.read('{site}/demo/assets/page.css')"
        assert _value(process, f"{modules}, {asset}") == "([1, 1, 1], b'1')"
    assert {path: path.read_bytes() for path in site.rglob("*.*")} == installed


def test_bytecode_that_is_replaced_before_its_source_is_not_used(tmp_path: Path) -> None:
    site, newer = tmp_path / "site", tmp_path / "newer"
    _install(site, 1)
    _install(newer, 2)
    with _start(site) as process:
        _until_pinned(process)
        for cached in newer.glob("demo/__pycache__/*"):
            cached.replace(site / cached.relative_to(newer))
        assert _value(process, "load('demo.late').RELEASE") == "1"


def test_after_an_upgrade_no_module_comes_from_the_new_release(tmp_path: Path) -> None:
    site = tmp_path / "site"

    def install(release: int) -> None:
        _install(site, release)
        (site / "weftnet/base").mkdir(parents=True)
        for name in ("__init__.py", "base/__init__.py", "base/pinned_files.py"):
            shutil.copy(ROOT / "weftnet" / name, site / "weftnet" / name)

    install(1)
    with subprocess.Popen(
        [sys.executable, "-S", "-c", _PROCESS],
        cwd=site.parent,
        env={"PYTHONPATH": str(site)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        _until_pinned(process)
        install(2)
        assert _value(process, "load('demo.only_in_2')").endswith("restart the node")


def test_an_extension_gets_the_library_of_its_own_release(tmp_path: Path) -> None:
    site = tmp_path / "site"

    def install(release: int) -> None:
        _install(site, release)
        (site / "demo.libs").mkdir()
        compile_ = ["cc", "-shared", "-fPIC", f"-DRELEASE={release}", "-xc", "-", "-xnone", "-o"]
        library = site / "demo.libs/libdemo.so.1"
        argv = [*compile_, str(library), f"-Wl,-soname,{library.name}"]
        subprocess.run(argv, input=_LIBRARY, text=True, check=True)
        argv = [*compile_, str(site / "demo/fast.so"), f"-I{sysconfig.get_path('include')}"]
        argv += [str(library), "-Wl,-rpath,$ORIGIN/../demo.libs"]
        subprocess.run(argv, input=_EXTENSION, text=True, check=True)

    install(1)
    with _start(site) as process:
        _until_pinned(process)
        install(2)
        assert _value(process, "load('demo.fast').RELEASE") == "1"


@pytest.mark.parametrize("role", ["SUPERVISOR", "ROUTER", "CONTROL"])
def test_every_late_import_is_pinned(role: str) -> None:
    """If this fails, add the package that it names to the role's list in pinned_files.py."""
    argv = [sys.executable, "-m", "tests.base.late_imports", role]
    *missing, summary = subprocess.check_output(argv, cwd=ROOT, text=True).splitlines()
    assert missing == []
    assert int(summary.split()[0]) > 10
