"""A program that prints the ids of all pod sandboxes of this host, one per line.

    python -m weftnet.containers.runtimes.cri.sandboxes SOCKET…

The node runs this as a separate process. Importing gRPC would add much memory to the node's control
process, for only one request every few minutes. If a runtime does not respond, or if none serves
the CRI, the program prints the reason on standard error and exits with code 1.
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
