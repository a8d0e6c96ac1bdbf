"""Helpers that run an async test in a new network namespace, and inspect the real kernel there."""

from __future__ import annotations

import functools
import inspect
import json
import re
import subprocess
from collections.abc import Awaitable, Callable
from typing import Any

import anyio

from tests.native.namespace import in_new_netns


def in_netns(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test on a loop of its own inside a fresh network namespace."""

    @in_new_netns
    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        # the loop that control runs on
        anyio.run(functools.partial(test, *args, **kwargs), backend_options={"use_uvloop": True})

    # pytest must not take it for a coroutine function
    del run.__wrapped__  # type: ignore[attr-defined]
    run.__signature__ = inspect.signature(test)  # type: ignore[attr-defined]
    return run


def sh(command: str) -> str:
    """Output of a command in the calling thread's namespace; it has to succeed."""
    done = subprocess.run(
        ["/bin/sh", "-ec", command], capture_output=True, text=True, check=False, timeout=30
    )
    assert done.returncode == 0, f"{command}: {done.stderr}{done.stdout}"
    return done.stdout


def ruleset() -> str:
    """Return all of nftables as text, in a fixed order."""
    return sort_listing(sh("nft list ruleset"))


def sort_listing(listing: str) -> str:
    """Sort the tables, chains and sets in nft's output, whose order says only which came first."""
    tables = re.findall(r"^(table .*? \{)\n(.*?)^\}", listing, re.MULTILINE | re.DOTALL)
    return "".join(
        "\n".join([head, *sorted(body.strip("\n").split("\n\n")), "}\n"])
        for head, body in sorted(tables)
    )


def rule_comments(family: str, table: str, chain: str = "") -> list[str]:
    """Return the comments of a table's rules, or of those in one chain."""
    objects = json.loads(sh(f"nft -j list table {family} {table}"))["nftables"]
    rules = (each["rule"] for each in objects if "rule" in each)
    return [rule.get("comment", "") for rule in rules if chain in ("", rule["chain"])]
