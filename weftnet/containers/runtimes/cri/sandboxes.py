"""A program that prints the ids of all pod sandboxes of this host, one in a line.

    python -m weftnet.containers.runtimes.cri.sandboxes SOCKET…

This is a process of its own because gRPC would add much to the memory of control, for one request
every few minutes. The exit code is 1, with the reason on standard error, if one of the runtimes
does not respond or if none of them speaks the CRI.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path

from weftnet.containers.runtimes.cri.client import CriClient, CriError, NoCriError
from weftnet.containers.runtimes.cri.pods import read_pods


def list_sandboxes(sockets: Iterable[Path]) -> set[str]:
    """Return the ids of all sandboxes, including those that do not run.

    Raises:
        CriError: a runtime does not respond, or none speaks the CRI.
    """
    found: set[str] = set()
    serving = False
    for socket in sockets:
        try:
            with CriClient(socket) as client:
                found |= {pod.ident for pod in read_pods(client.call("ListPodSandbox"))}
        except NoCriError:
            continue
        except CriError as err:
            raise CriError(f"{socket}: {err}") from err
        serving = True
    if not serving:
        raise CriError("no runtime serves the CRI")
    return found


def main() -> int:
    """Print the ids of all sandboxes at the sockets that the command line names."""
    try:
        found = list_sandboxes(map(Path, sys.argv[1:]))
    except CriError as err:
        sys.stderr.write(f"{err}\n")
        return 1
    sys.stdout.writelines(f"{ident}\n" for ident in sorted(found))
    return 0


if __name__ == "__main__":
    sys.exit(main())
