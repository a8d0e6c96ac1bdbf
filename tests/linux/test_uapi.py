"""Tests that the constants of weftnet.linux.uapi have the values of the kernel's headers."""

from __future__ import annotations

import importlib
import os
import re
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.tree import ROOT, tracked
from weftnet.linux import uapi

SOURCE = Path(uapi.__file__).read_text(encoding="utf-8")
CONSTANTS = {name: value for name, value in vars(uapi).items() if not name.startswith("__")}
HEADERS = re.findall(r"(?m)^# (<.+>)$", SOURCE)
#: The constants that are newer than Linux 6.1, each with the version that added it.
SINCE = dict(re.findall(r"(?m)^(\w+) = .*  # since Linux (\d+\.\d+)$", SOURCE))
#: The kernel exports no header with these constants, so the compiler cannot check them.
PRIVATE = {
    "CTA_FILTER_F_CTA_IP_SRC",
    "CTA_FILTER_F_CTA_PROTO_NUM",
    "CTA_FILTER_F_CTA_PROTO_DST_PORT",
}
#: Modules that may not import weftnet.linux and so define a few constants themselves. Each has a
#: pattern for the names of these constants, and the header that declares them.
ELSEWHERE = {
    "weftnet.base.pinned_files": (r"_(PROT_READ|MAP_PRIVATE|MFD_CLOEXEC)", "<linux/mman.h>"),
    "weftnet.lab.syscalls": (r"((CLONE|MS|PR)_\w+)", "<linux/mount.h>"),
    "weftnet.mesh.listener": (r"_(IPV6_\w+)", "<linux/in6.h>"),
}


def wrong_values(constants: Mapping[str, int], *more_headers: str) -> list[str]:
    """Compile an assertion for each constant, and return the compiler's error messages."""
    headers = ("<limits.h>", "<sys/socket.h>", "<linux/version.h>", *HEADERS, *more_headers)
    lines = [f"#include {header}" for header in headers]
    lines += ["#if LINUX_VERSION_CODE < KERNEL_VERSION(6, 1, 0)", "#error old headers", "#endif"]
    for name, value in constants.items():
        version = SINCE.get(name, "6.1").replace(".", ", ")
        lines += [
            f"#if LINUX_VERSION_CODE >= KERNEL_VERSION({version}, 0)",
            f'_Static_assert((long long)({name}) == {value}LL, "{name} is not {value}");',
            "#endif",
        ]
    done = subprocess.run(
        ["cc", "-fsyntax-only", "-xc", "-"],
        input="\n".join(lines),
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | {"LC_ALL": "C"},
    )
    if "old headers" in done.stderr:
        pytest.skip("needs the headers of Linux 6.1 or newer")
    errors = re.findall(r"error: (.*)", done.stderr)
    assert bool(errors) == bool(done.returncode), done.stderr
    return errors


def test_every_constant_has_the_value_of_its_header() -> None:
    assert len(CONSTANTS) > 400
    assert wrong_values({name: CONSTANTS[name] for name in CONSTANTS.keys() - PRIVATE}) == []


def test_a_wrong_value_and_an_unknown_name_are_found() -> None:
    errors = "\n".join(wrong_values({"RTM_NEWLINK": 17, "RTM_DELLINK": 17, "RTM_NO_SUCH": 1}))
    assert "RTM_NEWLINK is not 17" in errors
    assert "RTM_NO_SUCH" in errors
    assert "RTM_DELLINK is not" not in errors


@pytest.mark.parametrize("module", ELSEWHERE)
def test_constants_of_other_layers_have_the_values_of_their_headers(module: str) -> None:
    pattern, header = ELSEWHERE[module]
    constants = {
        found[1]: value
        for name, value in vars(importlib.import_module(module)).items()
        if (found := re.fullmatch(pattern, name))
    }
    assert constants
    assert wrong_values(constants, header) == []


def test_every_constant_is_used_and_no_module_defines_one_again() -> None:
    exempt = {ROOT / f"{module.replace('.', '/')}.py" for module in ELSEWHERE}
    files = tracked("weftnet/*.py", "router/*.py", "capture/*.py", "cni/*.py", "tests/lab/vlan.py")
    text = "".join(
        path.read_text(encoding="utf-8")
        for path in files
        if path not in exempt and path.name != "uapi.py"
    )
    assert set(re.findall(r"\buapi\.([A-Z]\w+)", text)) == set(CONSTANTS)
    targets = re.findall(r"(?m)^([\w, ]+)(?:: Final)? = [\d-]", text)
    defined = {name.lstrip("_") for target in targets for name in target.split(", ")}
    assert defined & set(CONSTANTS) == set()


def test_no_constant_of_the_socket_module_is_repeated() -> None:
    assert [name for name in CONSTANTS if hasattr(socket, name)] == []
