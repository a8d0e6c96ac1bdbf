"""This module reports errors that keep our pod from starting, as Kubernetes Events on its Node.

The supervisor also runs this module as a program, with the error of a router that has exited.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from weftnet.base.errors import ConfigError, OptionError, WeftError
from weftnet.options.variables import OPTIONS, SETTINGS, in_pod_terms

_TIMEOUT_S: Final = 5.0


@contextmanager
def reporting_failures() -> Iterator[None]:
    """Report an error that ends the enclosed code to the cluster, and pass the error on.

    The message names variables, volumes and Secrets in place of options. Do not use this inside an
    event loop, since it starts one.
    """
    try:
        yield
    except WeftError as err:
        named = _in_pod(err)
        post_event("PodNetworkFailed", str(named))
        if named is err:
            raise
        raise named from err


def _in_pod(err: WeftError) -> WeftError:
    if isinstance(err, OptionError):
        for variable, option in OPTIONS.items():
            # NODE_NAME is set in the manifest, not in the ConfigMap.
            if option == err.option and variable != "NODE_NAME":
                return OptionError(
                    variable, f"{err.problem}; it is set in the ConfigMap {SETTINGS}"
                )
    text = in_pod_terms(str(err))
    if text != str(err):
        err.args = (text,)  # the type stays, since it decides the exit code
    return err


def post_event(reason: str, text: str) -> None:
    """Send a warning about this host's Node. Starts an event loop."""
    # Import these late: they would more than double the time of the init container.
    import anyio

    from weftnet.kube_api.api import Api, Server
    from weftnet.kube_api.events import NodeEvents
    from weftnet.kube_pod.settings import node_name

    try:
        server = Server.of(os.environ)
    except ConfigError:
        return  # outside of a cluster there is no API server

    async def post(node: str) -> None:
        with anyio.move_on_after(_TIMEOUT_S):
            # like a kubelet, give the Node's name in place of its UID
            await NodeEvents(Api(server), node).record(reason, text, node, warning=True)

    anyio.run(post, node_name(os.environ))


def _report_router_error(error: str) -> None:
    text = f"the router cannot run: {in_pod_terms(error)}"
    if "access to /dev/net/tun" in error:
        text += "; if the runtime denies that device, set the chart's value privileged=true"
    print(f"weft: {text}", file=sys.stderr)  # noqa: T201
    post_event("PodNetworkFailed", text)


if __name__ == "__main__":
    _report_router_error(sys.argv[1])
