"""Harness that drives Debian's chromium through its chromedriver (W3C WebDriver).

The browser connects only to loopback, and keeps its profile in a directory of the test.
"""

from __future__ import annotations

import base64
import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import httpx

from tests.mesh.loopback import free_port
from tests.waiting import until_sync

_ARGUMENTS: Final = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
)
#: The key under which WebDriver returns an element.
_ELEMENT: Final = "element-6066-11e4-a52e-4f735466cecf"
#: WebDriver's characters for keys that write none.
KEYS: Final = {"Tab": "\ue004", "Enter": "\ue007", "Escape": "\ue00c", "End": "\ue010"} | {
    "Home": "\ue011",
    "Left": "\ue012",
    "Right": "\ue014",
    "Shift": "\ue008",
}
#: A script that returns the cells of the table of hosts.
HOST_ROWS: Final = """return [...document.querySelectorAll("#list tbody tr")].map(
  (row) => [...row.cells].map((cell) => cell.textContent))"""


def missing() -> str:
    """Name the Debian packages that are missing here; "" if there are all."""
    programs = {"chromium": "chromium", "chromedriver": "chromium-driver"}
    return " ".join(package for name, package in programs.items() if shutil.which(name) is None)


class Browser:
    """One window of a browser. Elements are named by CSS selectors."""

    def __init__(self, driver: httpx.Client, session: str) -> None:
        self._driver = driver
        self._session = session

    def _ask(self, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        answer = self._driver.request(method, f"/session/{self._session}{path}", json=body)
        value = answer.json()["value"]
        assert answer.is_success, value
        return value

    def open(self, address: str) -> None:
        """Load a page, and wait until it is there."""
        self._ask("POST", "/url", {"url": address})

    def run(self, script: str, *arguments: object) -> Any:
        """Run a script in the page, past its policy, and return its value."""
        return self._ask("POST", "/execute/sync", {"script": script, "args": arguments})

    def text(self, selector: str) -> str:
        """Return the text of an element, "" without one."""
        script = "return document.querySelector(arguments[0])?.textContent ?? ''"
        return str(self.run(script, selector))

    def until(self, script: str, *arguments: object) -> Any:
        """Wait until a script returns something true, and return that."""
        found = None

        def holds() -> object:
            nonlocal found
            return (found := self.run(script, *arguments))

        until_sync(holds, f"{script} {arguments}", poll_s=0.05)
        return found

    def until_text(self, selector: str, text: str) -> None:
        """Wait until an element has this text in it."""
        script = "return document.querySelector(arguments[0])?.textContent.includes(arguments[1])"
        self.until(script, selector, text)

    def _find(self, selector: str) -> str:
        body = {"using": "css selector", "value": selector}
        return str(self._ask("POST", "/element", body)[_ELEMENT])

    def spoken(self, selector: str) -> tuple[str, str]:
        """Return role and name of an element as a screen reader gets them."""
        element = self._find(selector)
        role = self._ask("GET", f"/element/{element}/computedrole")
        return str(role), str(self._ask("GET", f"/element/{element}/computedlabel"))

    def click(self, selector: str) -> None:
        """Click on an element as a mouse does."""
        self._ask("POST", f"/element/{self._find(selector)}/click", {})

    def type(self, *keys: str) -> None:
        """Press and release keys, by their names in KEYS or as characters."""
        strokes = [
            {"type": kind, "value": KEYS.get(key, key)}
            for key in keys
            for kind in ("keyDown", "keyUp")
        ]
        self._ask("POST", "/actions", {"actions": [{"type": "key", "id": "k", "actions": strokes}]})

    def focused(self) -> str:
        """Return the id of the element that has the focus."""
        return str(self.run("return document.activeElement.id"))

    def prefer(self, **features: str) -> None:
        """Set media features as a user's settings do, such as ``prefers_color_scheme="dark"``."""
        media = [
            {"name": name.replace("_", "-"), "value": value} for name, value in features.items()
        ]
        body = {"cmd": "Emulation.setEmulatedMedia", "params": {"features": media}}
        self._ask("POST", "/goog/cdp/execute", body)

    def resize(self, width: int, height: int) -> None:
        """Give the page this size in pixels."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        body = {"cmd": "Emulation.setDeviceMetricsOverride", "params": size}
        self._ask("POST", "/goog/cdp/execute", body)

    def complaints(self) -> list[str]:
        """Return the errors in the browser's console since the last call."""
        return [each["message"] for each in self._ask("POST", "/se/log", {"type": "browser"})]

    def picture(self, path: Path) -> None:
        """Save what the window shows as a PNG file."""
        path.write_bytes(base64.b64decode(self._ask("GET", "/screenshot")))


@contextlib.contextmanager
def browser(directory: Path) -> Iterator[Browser]:
    """Start a browser whose files are in ``directory``."""
    arguments = [*_ARGUMENTS, f"--user-data-dir={directory / 'profile'}"]
    if os.geteuid() == 0:
        arguments.append("--no-sandbox")  # as root it does not start otherwise
    # without IPv6 on loopback, the driver does not say which port it has chosen itself
    log, port = directory / "driver.log", free_port()
    environment = {name: text for name, text in os.environ.items() if "proxy" not in name.lower()}
    with (
        log.open("wb") as output,
        subprocess.Popen(
            ["chromedriver", f"--port={port}"], stdout=output, stderr=output, env=environment
        ) as process,
    ):
        try:
            until_sync(lambda: "started successfully" in log.read_text(), f"a start in {log}")
            address = f"http://127.0.0.1:{port}"
            with httpx.Client(base_url=address, timeout=60, trust_env=False) as driver:
                options = {"args": arguments, "binary": shutil.which("chromium")}
                wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
                answer = driver.post("/session", json={"capabilities": {"alwaysMatch": wanted}})
                started = answer.json()["value"]
                assert answer.is_success, started
                yield Browser(driver, started["sessionId"])
                driver.delete(f"/session/{started['sessionId']}")
        finally:
            process.terminate()
