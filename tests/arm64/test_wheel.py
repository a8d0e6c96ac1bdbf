"""Tests that the installed wheel runs on arm64, and chooses AES-GCM there."""

from __future__ import annotations

import platform
import struct
from pathlib import Path

import pytest

from tests.tree import ROOT
from weftnet.base.version import described
from weftnet.cli.main import main
from weftnet.cni.install import STUB
from weftnet.crypto.ciphers import Cipher, choose, offer
from weftnet.native import _datapath, ffi, lib

EM_AARCH64 = 183


def test_these_tests_run_the_wheel_on_arm64() -> None:
    assert platform.machine() == "aarch64"
    site = ROOT / "build" / "arm64" / "site" / "product"
    for file in (Path(_datapath.__file__), STUB):
        assert file.is_relative_to(site)
        assert struct.unpack_from("<H", file.read_bytes(), 18) == (EM_AARCH64,)
    assert f"{site}/weftnet.libs/libcrypto" in Path("/proc/self/maps").read_text(encoding="utf-8")


def test_two_nodes_agree_on_aes_gcm() -> None:
    """The CPU that qemu emulates by default has AES and PMULL."""
    assert choose(offer(), offer()) is Cipher.GCM
    assert ffi.string(lib.wn_cipher_backend(lib.WN_CIPHER_GCM)) == b"openssl"


def test_the_command_and_its_compiled_dependencies_load(capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("grpc", "httptools", "nacl.secret", "pytun", "uvloop", "weftnet.router.daemon"):
        __import__(name)
    assert main(["launch", "--version"]) == 0
    assert capsys.readouterr().out == f"weft {described()}\n"
