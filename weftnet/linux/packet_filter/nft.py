"""This module changes and lists nftables through the ``nft`` command. No other module runs it."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from typing import Any, Final

import msgspec

from weftnet.base.errors import NftError
from weftnet.base.threads import run_in_thread
from weftnet.base.user_namespace import in_user_namespace
from weftnet.linux.errors import NO_TASK
from weftnet.linux.netlink import SMALL_BUFFER
from weftnet.linux.netns import Netns
from weftnet.linux.packet_filter import nft_parts
from weftnet.linux.packet_filter.nft_chains import KernelRule, dump_chains, dump_rules, has_owner
from weftnet.linux.packet_filter.nft_parts import Part

OLDEST: Final = (1, 0, 2)
#: Since this version, nft stores user data in named sets that crashes older versions of nft.
_NEW_SETS: Final = (1, 1, 2)
_TIMEOUT_S: Final = 20.0
_STDERR_LEN_MAX: Final = 400
_NAME: Final = "nft"
_DENIED: Final = os.strerror(errno.EPERM)
_MISSING: Final = os.strerror(errno.ENOENT)
_UNSUPPORTED: Final = os.strerror(errno.EOPNOTSUPP)
_NO_NFTABLES: Final = re.compile(
    f"cache initialization failed|{os.strerror(errno.EPROTONOSUPPORT)}"
)
_SIGNALS: Final = {each.value: each.name for each in signal.Signals}

#: A command or expression in the JSON form of libnftables.
Command = dict[str, Any]
#: The objects in a listing of nft. Each is a dictionary whose only key is the object's kind.
Listing = list[dict[str, Any]]


class MissingPartsError(NftError):
    """A transaction failed because the kernel lacks these ``parts`` of nftables."""

    def __init__(self, parts: frozenset[Part]) -> None:
        super().__init__("change", "nftables", nft_parts.describe(parts), errno.EOPNOTSUPP)
        self.parts = parts


async def run_tool(
    argv: Sequence[str], content: str = "", netns: Netns | None = None
) -> tuple[int, str, str]:
    """Run a command to completion; return its exit status, standard output and standard error.

    Cancellation waits for the command to exit, so the caller knows whether a transaction was
    committed.

    Raises:
        NftError: the command is missing, cannot be run, or takes too long.
    """
    if netns is not None:
        return await run_in_thread(netns.run, lambda: _run(argv, content))
    return await run_in_thread(_run, argv, content)


def _run(argv: Sequence[str], content: str) -> tuple[int, str, str]:
    # Use subprocess, which calls vfork in this thread. uvloop would call fork, which copies the
    # page tables of the whole process and blocks the event loop meanwhile.
    try:
        done = subprocess.run(
            argv,
            input=content.encode(),
            capture_output=True,
            check=False,
            env=os.environ | {"LC_ALL": "C"},
            timeout=_TIMEOUT_S,
        )
    except FileNotFoundError as err:
        raise NftError("run", argv[0], f"not found; install {argv[0]}", err.errno or 0) from err
    except OSError as err:
        reason = NO_TASK if err.errno == errno.EAGAIN else err.strerror or str(err)
        raise NftError("run", argv[0], reason, err.errno or 0) from err
    except subprocess.TimeoutExpired as err:
        raise NftError("run", argv[0], f"not finished after {_TIMEOUT_S:.0f} s") from err
    stdout, stderr = (each.decode("utf-8", "replace") for each in (done.stdout, done.stderr))
    return done.returncode, stdout, stderr


def describe_exit(status: int) -> str:
    """Describe an exit status of :func:`run_tool`, which is negative after a signal."""
    if status < 0:
        return f"killed by signal {_SIGNALS.get(-status, -status)}"
    return f"exit status {status}"


def have_nft() -> bool:
    """Return whether ``nft`` is installed."""
    return shutil.which(_NAME) is not None


async def version() -> tuple[int, ...]:
    """Return the version of nft, or () if nft does not run or prints no version."""
    with suppress(NftError):
        _, stdout, _ = await run_tool((_NAME, "--version"))
        if found := re.search(r" v(\d+(?:\.\d+)+)", stdout):
            return tuple(map(int, found[1].split(".")))
    return ()


def version_problem(installed: tuple[int, ...]) -> str:
    """Return a message that says why this version of nft is not supported, or "" if it is."""
    if not installed or installed >= OLDEST:
        return ""
    return f"{_named(installed)} is too old: Weftnet needs {_named(OLDEST)} or newer"


def _named(release: tuple[int, ...]) -> str:
    return f"{_NAME} {'.'.join(map(str, release))}".strip()


async def transact(
    commands: Sequence[Command], *, check: bool = False, netns: Netns | None = None
) -> None:
    """Execute all commands in one atomic transaction, in ``netns`` if that is given.

    With ``check``, the kernel processes the transaction without committing it.

    Raises:
        NftError: the kernel or nft refused; nothing has changed.
        MissingPartsError: the same, because the kernel lacks a part of nftables.
    """
    if not commands:
        return
    status, _, stderr = await _execute(commands, *(["--check"] if check else []), netns=netns)
    if status == 0:
        return
    if _may_lack_part(stderr):
        needed = await run_in_thread(nft_parts.needed, commands)
        if missing := await find_missing(needed):
            raise MissingPartsError(missing)
    raise await _failure("change", "nftables", status, stderr)


async def find_missing(parts: Set[Part]) -> frozenset[Part]:
    """Probe ``parts``, and return those that the kernel lacks.

    Probing makes the kernel load the modules that are installed. If a whole table family is
    missing, the result has only that family, and not the parts that are probed in its tables.

    Raises:
        NftError: nft cannot be run.
    """
    if len(parts) > 1 and not await _lacks(*parts):
        return frozenset()
    missing: set[Part] = set()
    for part in Part:  # The enumeration lists the families first.
        if part in parts and part.table not in missing and await _lacks(part):
            missing.add(part)
    return frozenset(missing)


async def _lacks(*parts: Part) -> bool:
    commands = [command for each in Part if each in parts for command in nft_parts.probe(each)]
    status, _, stderr = await _execute(commands, "--check")
    return status != 0 and _may_lack_part(stderr)


def _may_lack_part(stderr: str) -> bool:
    return (_MISSING in stderr or _UNSUPPORTED in stderr) and not _NO_NFTABLES.search(stderr)


async def _execute(
    commands: Sequence[Command], *options: str, netns: Netns | None = None
) -> tuple[int, str, str]:
    content = msgspec.json.encode({"nftables": commands}).decode()
    return await run_tool((_NAME, *options, "-j", "-f", "-"), content, netns)


async def list_table(family: str, name: str, *, with_elements: bool = True) -> Listing | None:
    """List the objects of one table; return None if there is no such table.

    Raises:
        NftError: nft failed.
    """
    return await _list("table", *(() if with_elements else ("--terse",)), family=family, name=name)


async def list_chains(of_type: str = "") -> Listing:
    """List the chains of all tables, or only the base chains of a type such as "filter".

    Raises:
        NftError: the kernel has no nftables, or this process lacks the privilege.
    """
    return [{"chain": each} for each in await ask_kernel(dump_chains, of_type)]


async def list_rules(family: str, table: str, chain: str = "") -> list[KernelRule]:
    """List the rules of a table or chain through netlink. May raise NftError."""
    return await ask_kernel(dump_rules, family, table, chain)


async def is_owned(family: str, table: str) -> bool:
    """Return whether a table has an owner, which alone can change it. May raise NftError."""
    return await ask_kernel(has_owner, family, table)


async def ask_kernel[T](request: Callable[..., T], *names: str) -> T:
    """Make a blocking netlink request in a thread, and raise its failure as NftError."""
    try:
        return await run_in_thread(request, *names)
    except PermissionError as err:
        raise _denial("list", "nftables") from err
    except OSError as err:
        raise NftError("list", "nftables", err.strerror or str(err), err.errno or 0) from err


async def list_chain(family: str, table: str, name: str) -> Listing:
    """List one chain and its rules; the list is empty if there is no such chain.

    Raises:
        NftError: nft failed.
    """
    return await _list("chain", family=family, table=table, name=name) or []


async def _list(kind: str, *options: str, **where: str) -> Listing | None:
    # Pass the names as JSON, because nft would parse them in its arguments. A chain may be called
    # "drop", or even "a;flush ruleset".
    status, stdout, stderr = await _execute([{"list": {kind: where}}], *options)
    if status == 0:
        return await run_in_thread(parse_listing, stdout)
    subject = " ".join((kind, *where.values()))
    if status < 0 or _MISSING not in stderr:
        raise await _failure("list", subject, status, stderr)
    if "\N{REPLACEMENT CHARACTER}" in subject:
        raise NftError("list", subject, "the name is not UTF-8; rename it", errno.EILSEQ)
    return None


def parse_listing(text: str) -> Listing:
    """Parse the tables, chains, sets and rules in the JSON output of nft. Sans-IO.

    Each returned object has the keys that name it, and each statement of a rule is a dictionary
    with one key. The inside of a statement or an element differs between versions of nft, so
    callers must match it against patterns.

    Raises:
        NftError: the text is not a listing.
    """
    with suppress(ValueError, RecursionError):
        match json.loads(text) if text.strip() else {"nftables": []}:
            case {"nftables": list(objects)}:
                return [found for each in objects if (found := _parse_object(each))]
    raise NftError("list", "nftables", "the output of nft is not a JSON listing")


def _parse_object(listed: Any) -> dict[str, Any] | None:
    match listed:
        case {"rule": {"family": str(), "table": str(), "chain": str(), "handle": int()}}:
            rule = listed["rule"]
            found = rule.get("expr", [])
            # If a statement has no JSON form, nft lists it as a string.
            statements = [
                each if isinstance(each, dict) and len(each) == 1 else {"unknown": each}
                for each in (found if isinstance(found, list) else [found])
            ]
            return {"rule": rule | {"expr": statements, "comment": str(rule.get("comment", ""))}}
        case {"chain": {"family": str(), "table": str(), "name": str()} as chain}:
            return {"chain": chain}
        case {"set": {"name": str()} as named_set}:
            return {"set": named_set}
        case {"table": {"name": str()} as table}:
            return {"table": table}
    return None


def elements(listing: Listing | None, name: str) -> list[Any]:
    """Return the elements of the set ``name`` in a listing."""
    for each in listing or ():
        match each:
            case {"set": {"name": found, "elem": list(content)}} if found == name:
                return content
    return []


def _denial(operation: str, subject: str) -> NftError:
    reason = "permission denied; run as root"
    if os.geteuid() == 0:
        reason = "not permitted: CAP_NET_ADMIN is missing, or another program owns the table"
        if in_user_namespace():
            reason += ", or the kernel denies this to a user namespace"
    return NftError(operation, subject, reason, errno.EPERM)


async def _failure(operation: str, subject: str, status: int, stderr: str) -> NftError:
    """Build a one-line exception from nft's first error, with hints about nft's version."""
    if _DENIED in stderr:
        return _denial(operation, subject)
    if os.strerror(errno.EMSGSIZE) in stderr and in_user_namespace():
        return NftError(operation, subject, SMALL_BUFFER, errno.EMSGSIZE)
    installed = await version()
    lines = [line.strip()[:_STDERR_LEN_MAX] for line in stderr.splitlines() if line.strip()]
    reasons = ([line for line in lines if "rror" in line] or lines)[:1]
    if status < 0 or not reasons:
        reasons.insert(0, f"{_named(installed)}: {describe_exit(status)}")
    if status == -signal.SIGSEGV and installed < _NEW_SETS:
        reasons.append(
            f"it probably cannot read a set that {_named(_NEW_SETS)} or newer has made, perhaps "
            "from a container; upgrade nftables, or delete that set with the newer nft"
        )
    if _NO_NFTABLES.search(stderr):
        reasons.append("the kernel probably lacks CONFIG_NF_TABLES")
    if problem := version_problem(installed):
        reasons.append(problem)
    return NftError(operation, subject, "; ".join(reasons))
