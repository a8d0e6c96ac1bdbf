"""Warns if the node's settings file has changed since the node was launched."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import anyio

from weftnet.base.errors import StartRefusedError
from weftnet.base.shared_run import SharedRun
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.options.env_file import EnvFile
from weftnet.options.settings import Settings

_READ_S: Final = 1.0


class SettingsCheck:
    """Compares the settings at launch with the settings file, whenever status is requested."""

    def __init__(self, launched: Settings | None) -> None:
        self._launched = launched
        self._found: list[NodeWarning] = []
        self._reads = SharedRun[None](self._read)
        self._is_reading = False

    async def warnings(self) -> list[NodeWarning]:
        """Return the warning, if there is one. If the disk hangs, return the previous result."""
        with anyio.move_on_after(_READ_S):
            await self._reads.join(None)
        return self._found

    async def _read(self, _: list[None]) -> None:
        if (launched := self._launched) is None or not launched.path or self._is_reading:
            return

        def read() -> None:
            # The flag stays set after a time-out, so that at most one thread waits for the disk.
            self._is_reading = True
            try:
                self._found = _compare(launched)
            finally:
                self._is_reading = False

        await run_in_thread(read, abandon_on_cancel=True)


def _compare(launched: Settings) -> list[NodeWarning]:
    path, code = launched.path, WarningCode.SETTINGS_NOT_APPLIED
    try:
        content = Path(path).read_bytes()
    except FileNotFoundError:
        content = b""
    except OSError:  # If only systemd may read the file, the node has warned of that at its start.
        return []
    try:
        file = EnvFile(content, path)
    except StartRefusedError as err:
        return [NodeWarning(code, f"the node's next start will fail: {err}")]
    if names := launched.differing(Settings.of(file.arguments, file.variables)):
        text = f"{path} differs from the running node in: {list_some(names)}"
        return [NodeWarning(code, text, "apply the file with 'weft launch --detach'")]
    return []
