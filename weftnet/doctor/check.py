"""The result of one check of ``weft doctor``, and its text and JSON forms."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from weftnet.base.node_container import in_local_terms
from weftnet.contract.warnings import NodeWarning, Severity, WarningCode

OK: Final = "ok"
WARN: Final = "warn"
FAIL: Final = "fail"
#: Name of the check in which the running node tests that containers can reach each other.
CONTAINERS: Final = "containers"
_NAME_LEN: Final = 16


class Opening(msgspec.Struct, frozen=True, rename="pascal"):
    """Traffic that this host's firewall has to accept.

    ``ports`` has a port or a range for each protocol. The packets come from an address such as
    ``source``, or from the containers on ``bridge``. With ``outbound``, they also have to leave.
    """

    ports: dict[str, str]
    source: str = ""
    bridge: str = ""
    outbound: bool = False

    def __str__(self) -> str:
        return " and ".join(f"{protocol.upper()} {each}" for protocol, each in self.ports.items())


class Check(msgspec.Struct, frozen=True):
    """The result of one check. ``remedy`` is empty if the operator need not do anything.

    ``code`` is the warning code under which a running node reports the same fault.
    ``opening`` is the traffic for which the remedy is to get a firewall's command.
    """

    name: str
    state: str
    detail: str
    remedy: str = ""
    code: WarningCode | None = None
    opening: Opening | None = None

    @classmethod
    def of(cls, name: str, warning: NodeWarning) -> Check:
        """Convert a warning of the running node into a check with the state WARN or FAIL."""
        state = FAIL if warning.code.severity is Severity.ERROR else WARN
        return cls(name, state, warning.text, warning.remedy, warning.code)

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> Check:
        """Parse the output of :meth:`api_record`. A code that this release lacks is dropped."""
        code = next((each for each in WarningCode if each == record["Code"]), None)
        found = msgspec.convert(record.get("Opening"), Opening | None)
        return cls(record["Name"], record["State"], record["Detail"], record["Remedy"], code, found)

    def lines(self) -> list[str]:
        """Return the check as text for people, with the remedy on a line of its own."""
        text = f"{self.state:<5} {self.name:<{_NAME_LEN}} {self.detail}"
        text += "" if self.code is None else f" [{self.code}]"
        remedy = f"{'':<{_NAME_LEN + 7}}→ {in_local_terms(self.remedy)}"
        return [text, remedy] if self.remedy else [text]

    def sentence(self) -> str:
        """Return the check as one sentence."""
        return f"{self.detail}; {self.remedy}" if self.remedy else self.detail

    def record(self) -> dict[str, str]:
        """Return the check as an object for JSON."""
        return {
            "Name": self.name,
            "State": self.state,
            "Detail": self.detail,
            "Remedy": in_local_terms(self.remedy),
            "Code": self.code or "",
        }

    def api_record(self) -> dict[str, object]:
        """Return the check as the node sends it to ``weft doctor``."""
        return {**self.record(), "Opening": msgspec.to_builtins(self.opening)}


def drifted(name: str, state: str, detail: str, remedy: str, *, has_node: bool) -> Check:
    """Return the check of a wrong setting that a node maintains. Without a node it is no fault."""
    if has_node:
        return Check(name, state, detail, remedy)
    return Check(name, OK, f"{detail}; weft launch corrects that")
