"""Turns a command's error into one line on standard error and an exit code."""

from __future__ import annotations

import errno
import io
import os
import signal
import sys
from collections.abc import Callable
from typing import Final

from weftnet.base.errors import AccessDeniedError, WeftError
from weftnet.base.node_container import in_local_terms
from weftnet.cli.hints import command_line, hide_tokens

EXIT_USER_ERROR: Final = 1


def reporting_errors(command: Callable[[], int | None], failure: int = EXIT_USER_ERROR) -> int:
    """Run a command and return its exit code. After an error, the code is at least ``failure``."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # A file's name may have bytes that are not UTF-8.
        sys.stdout.reconfigure(encoding="utf-8", errors="surrogateescape")
    try:
        code = command()
        if sys.stdout is not None:
            sys.stdout.flush()  # report a full disk here, before Python does so at exit
    except WeftError as err:
        return max(print_error(err), failure)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except PermissionError as err:
        subject = f" for {err.filename}" if err.filename else ""
        remedy = "; run as root" if os.geteuid() != 0 else ""
        print_error(AccessDeniedError(f"permission denied{subject}{remedy}"))
    except BrokenPipeError:
        _discard_output()
    except OSError as err:
        if err.errno != errno.ENOSPC or err.filename is not None:
            raise
        _discard_output()
        print(f"weft: cannot write to standard output: {err.strerror}", file=sys.stderr)
    else:
        return code or 0
    return failure


def print_error(err: WeftError) -> int:
    """Print an error in one line, with the command to repeat if sudo was missing.

    Returns the exit code.
    """
    line = in_local_terms(hide_tokens(" ".join(str(err).split())))
    if (err.denied or isinstance(err.__cause__, PermissionError)) and os.geteuid() != 0:
        line += f" ({command_line('sudo', 'weft', *sys.argv[1:]) or 'repeat it with sudo'})"
    print(f"weft: {line}", file=sys.stderr)
    return int(getattr(err, "exit_code", EXIT_USER_ERROR))


def _discard_output() -> None:
    """Discard the rest of standard output, so that Python prints no error at exit."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
    os.close(nowhere)
