"""Harness that runs a supervisor as a process, with real or scripted children."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

from tests.control.processes import Running

#: A control that says it is ready, that the router is, and notes each SIGHUP and its end.
CONTROL = """
import pathlib, signal, sys, time
from weftnet.base.sdnotify import Notifier
from weftnet.linux.parent import die_with_parent
die_with_parent()
notes = pathlib.Path(sys.argv[1])
def note(text):
    with notes.open("a") as out: out.write(text + "\\n")
def hup(*_):
    note("control hup"); Notifier().ready("reread")
def term(*_):
    note("control stop"); sys.exit(0)
signal.signal(signal.SIGHUP, hup); signal.signal(signal.SIGTERM, term)
time.sleep(float(sys.argv[2]))
note("control start")
Notifier().ready("listening"); Notifier().send(X_WEFT_ROUTER="ready")
while True: time.sleep(60)
"""
#: A router that notes its start and end.
ROUTER = """
import pathlib, signal, sys, time
from weftnet.base.standby import wait_for_activation
from weftnet.linux.parent import die_with_parent
die_with_parent()
wait_for_activation()
notes = pathlib.Path(sys.argv[1])
def note(text):
    with notes.open("a") as out: out.write(text + "\\n")
def term(*_):
    time.sleep(float(sys.argv[2])); note("router stop"); sys.exit(0)
signal.signal(signal.SIGTERM, term)
note("router start")
while True: time.sleep(60)
"""


class Supervised(Running):
    """A supervisor over two commands, and what these noted."""

    def __init__(
        self, directory: Path, control: list[str], router: list[str], **environ: str
    ) -> None:
        self.notes_path = directory / "notes"
        self.notes_path.touch()
        argv = ["-m", "tests.cli.launch.supervise", json.dumps(control), json.dumps(router)]
        super().__init__(directory, argv, **environ)

    @property
    def notes(self) -> list[str]:
        return self.notes_path.read_text().splitlines()

    def child(self, name: str) -> int:
        """Pid of the child started last under this name."""
        return int(re.findall(rf"child started child={name} pid=(\d+)", self.stderr)[-1])


def python_argv(code: str, *arguments: object) -> list[str]:
    return [sys.executable, "-c", code, *map(str, arguments)]


def scripted(directory: Path, *, slow_s: float = 0, stop_s: float = 0, **env: str) -> Supervised:
    notes = directory / "notes"
    return Supervised(
        directory, python_argv(CONTROL, notes, slow_s), python_argv(ROUTER, notes, stop_s), **env
    )
