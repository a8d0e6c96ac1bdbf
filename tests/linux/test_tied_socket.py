"""Tests of a Unix socket whose file disappears when its process ends."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from weftnet.base.errors import ConfigError
from weftnet.linux.unix_sockets import listen_unix

_SERVER = """
import pathlib, sys
from weftnet.linux.unix_sockets import listen_unix
listener = listen_unix(pathlib.Path(sys.argv[1]), 0o600, "", "")
listener.tie_to_process()
print(flush=True)
sys.stdin.read()
"""


def test_the_path_is_taken_until_the_process_is_killed(tmp_path: Path) -> None:
    path = tmp_path / "s"
    argv = [sys.executable, "-c", _SERVER, str(path)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        server.stdout.readline()
        with pytest.raises(ConfigError, match="already running"):
            listen_unix(path, 0o600, "--socket", "a driver")
        server.kill()
    assert not path.exists()
    with listen_unix(path, 0o600, "--socket", "a driver").socket:
        assert path.is_socket()
