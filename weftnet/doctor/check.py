"""The result of one check of ``weft doctor``, and its text and JSON forms."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from weftnet.base.node_container import in_local_terms
from weftnet.contract.warnings import NodeWarning, Severity, WarningCode

OK: Final = "ok"
WARN: Final = "warn"
FAIL: Final = "fail"
#: Name of the check in which the running node tests that containers can reach each other.
CONTAINERS: Final = "containers"
_NAME_LEN: Final = 16


class Check(msgspec.Struct, frozen=True):
    """The result of one check. ``remedy`` is empty if the operator need not do anything.

    ``code`` is the warning code under which a running node reports the same fault.
    ``is_repairable`` is true if a node corrects the fault when it starts. ``is_suspect`` marks a
    firewall rule whose effect is unknown. Such a rule becomes a warning only if containers cannot
    reach each other.
    """

    name: str
    state: str
    detail: str
    remedy: str = ""
    code: WarningCode | None = None
    is_repairable: bool = False
    is_suspect: bool = False

    @classmethod
    def of(cls, name: str, warning: NodeWarning) -> Check:
        """Convert a warning of the running node into a check with the state WARN or FAIL."""
        state = FAIL if warning.code.severity is Severity.ERROR else WARN
        return cls(name, state, warning.text, warning.remedy, warning.code)

    @classmethod
    def from_record(cls, record: Mapping[str, str]) -> Check:
        """Parse the output of :meth:`record`. A warning code that this release lacks is dropped."""
        code = next((each for each in WarningCode if each == record["Code"]), None)
        return cls(record["Name"], record["State"], record["Detail"], record["Remedy"], code)

    def repairable(self) -> Check:
        """Return a copy that is marked as a fault which a starting node corrects."""
        return msgspec.structs.replace(self, is_repairable=True)

    def suspected(self) -> Check:
        """Turn the check of a suspect firewall rule into a warning.

        Call this if containers cannot reach each other.
        """
        if not self.is_suspect:
            return self
        return Check(self.name, WARN, self.detail, "check whether it drops the containers' packets")

    def before_launch(self) -> Check:
        """Turn a repairable fault into OK. Call this if no node has started on the host yet."""
        if self.state == OK or not self.is_repairable:
            return self
        return Check(self.name, OK, f"{self.detail}; weft launch corrects that")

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


def either(
    good: bool,
    name: str,
    yes: str,
    no: str,
    otherwise: str,
    remedy: str,
    code: WarningCode | None = None,
) -> Check:
    """Return a passed check with the detail ``yes`` if ``good`` is true.

    If ``good`` is false, the check has the state ``otherwise``, the detail ``no`` and the remedy.
    """
    return Check(name, OK, yes) if good else Check(name, otherwise, no, remedy, code)
