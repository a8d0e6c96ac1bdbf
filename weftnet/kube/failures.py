"""Errors that keep a pod of ours from starting, also reported as an Event of its Node."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import anyio

from weftnet.base.errors import ConfigError, OptionError, WeftError
from weftnet.cluster.api import Api, Server
from weftnet.cluster.events import NodeEvents
from weftnet.kube.settings import node_name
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
        _report(named)
        if named is err:
            raise
        raise named from err


def _in_pod(err: WeftError) -> WeftError:
    if isinstance(err, OptionError):
        for variable, option in OPTIONS.items():
            if option == err.option and variable != "NODE_NAME":  # that is in the manifest
                return OptionError(
                    variable, f"{err.problem}; it is set in the ConfigMap {SETTINGS}"
                )
    text = in_pod_terms(str(err))
    if text != str(err):
        err.args = (text,)  # the type stays, since it decides the exit code
    return err


def _report(err: WeftError) -> None:
    try:
        server = Server.of(os.environ)
    except ConfigError:
        return  # outside of a cluster there is no API server
    anyio.run(_post_event, server, str(err))


async def _post_event(server: Server, text: str) -> None:
    node = node_name(os.environ)
    with anyio.move_on_after(_TIMEOUT_S):
        # like a kubelet, give the Node's name in place of its UID
        await NodeEvents(Api(server), node).record("PodNetworkFailed", text, node, warning=True)
