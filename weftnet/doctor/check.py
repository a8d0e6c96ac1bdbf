"""One finding of ``weft doctor``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from weftnet.base.node_container import in_local_terms
from weftnet.contract.warnings import NodeWarning, Severity, WarningCode

OK: Final = "ok"
WARN: Final = "warn"
FAIL: Final = "fail"
#: The name of the proof that containers reach each other.
CONTAINERS: Final = "containers"
_NAME_LEN: Final = 16


class Check(msgspec.Struct, frozen=True):
    """The result of one check; ``remedy`` is empty if nothing has to be done.

    ``code`` is that of the warning by which a running node reports the same fault.
    ``is_repairable`` is true if a node corrects the fault when it starts. ``is_suspect`` marks a
    rule whose effect is not known, and which counts only if containers do not reach each other.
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
        """Return a warning of the running node as a check that has not passed."""
        state = FAIL if warning.code.severity is Severity.ERROR else WARN
        return cls(name, state, warning.text, warning.remedy, warning.code)

    @classmethod
    def from_record(cls, record: Mapping[str, str]) -> Check:
        """Read what :meth:`record` has made; the code of a newer release is left out."""
        code = next((each for each in WarningCode if each == record["Code"]), None)
        return cls(record["Name"], record["State"], record["Detail"], record["Remedy"], code)

    def repairable(self) -> Check:
        """Return the check with the note that a node corrects its fault."""
        return msgspec.structs.replace(self, is_repairable=True)

    def suspected(self) -> Check:
        """Return the check for a host whose containers do not reach each other."""
        if not self.is_suspect:
            return self
        return Check(self.name, WARN, self.detail, "check whether it drops the containers' packets")

    def before_launch(self) -> Check:
        """Return the check for a host on which no node has started yet."""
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
    """Return a check with the text ``yes`` if ``good``, else with ``no`` and the remedy.

    ``otherwise`` is the state of a check that is not good.
    """
    return Check(name, OK, yes) if good else Check(name, otherwise, no, remedy, code)
