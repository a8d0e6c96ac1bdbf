"""Helpers that wait for a finding of ``weft doctor``, and apply the remedy that it prints."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Literal

from tests.faults.scene import FaultableLabHost
from tests.waiting import until
from weftnet.contract.warnings import WarningCode

Check = dict[str, str]
_COMMAND = re.compile(r"(?<!\w)'(.+?)'(?!\w)")


@dataclass(frozen=True)
class Finding:
    """The check by which the doctor names a fault.

    All but ``state`` are patterns. ``subject`` is the check's name or its warning's code, and
    ``cause`` is in its detail. The test runs those of the remedy's commands that begin with
    ``runs``. What a remedy says in words has ``advice``, and the end of the fault's stage does it.
    """

    state: Literal["warn", "fail"]
    subject: str
    cause: str
    runs: str = ""
    advice: str = ""

    @property
    def is_warning(self) -> bool:
        """True if the node has the finding among its own warnings."""
        return self.subject in list(WarningCode)

    def is_in(self, check: Check) -> bool:
        is_subject = any(re.fullmatch(self.subject, check[each]) for each in ("Name", "Code"))
        fits = re.search(self.cause, check["Detail"]) and re.search(self.advice, check["Remedy"])
        return check["State"] == self.state and is_subject and bool(fits)


async def examine(site: FaultableLabHost) -> list[Check]:
    """Run the doctor; return the checks that have not passed."""
    done = await site.sh("weft doctor --json", check=False)
    assert done.stdout, done.stderr
    found = [each for each in json.loads(done.stdout) if each["State"] != "ok"]
    assert done.returncode == any(each["State"] == "fail" for each in found), found
    return found


async def until_named(site: FaultableLabHost, finding: Finding, *, harms: bool) -> Check:
    """Wait for the finding. While the fault ``harms`` anything, all must never be well."""
    found: list[Check] = []

    async def is_named() -> bool:
        found[:] = await examine(site)
        assert found or not harms, "all is well"
        return any(map(finding.is_in, found))

    try:
        await until(is_named, f"the doctor on {site.host.name} has {finding}")
    except AssertionError as err:
        raise AssertionError(f"{err}; it says {json.dumps(found, indent=1)}") from None
    return next(filter(finding.is_in, found))


async def follow_remedy(site: FaultableLabHost, finding: Finding, remedy: str) -> None:
    """Run the commands of a remedy as they are."""
    assert finding.runs or finding.advice, f"the row does not say how to follow: {remedy}"
    if finding.runs:
        commands = [each for each in _COMMAND.findall(remedy) if re.match(finding.runs, each)]
        assert commands, remedy
        for command in commands:
            await site.sh(command)


async def until_all_is_well(site: FaultableLabHost) -> None:
    said = ""

    async def is_well() -> bool:
        nonlocal said
        done = await site.sh("weft doctor", check=False)
        said = "\n".join(line for line in done.stdout.splitlines() if not line.startswith("ok "))
        return (done.returncode, said) == (0, "all is well")

    try:
        await until(is_well, f"all is well on {site.host.name}", timeout_s=90)
    except AssertionError as err:
        raise AssertionError(f"{err}; the doctor says:\n{said}") from None
