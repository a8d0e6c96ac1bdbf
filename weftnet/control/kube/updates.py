"""A standby pod's check whether the rollout may continue; see :mod:`weftnet.cluster.rollout`."""

from __future__ import annotations

import os

import anyio

from weftnet.cluster.api import Api, Server
from weftnet.cluster.rollout import find_wait_reason
from weftnet.control.kube.settings import node_name


def update_wait_reason() -> str:
    """Return why this pod has to wait; "" if it need not. Starts an event loop.

    Raises:
        ConfigError: the pod's environment names no API server.
    """
    return anyio.run(find_wait_reason, Api(Server.of(os.environ)), node_name(os.environ))
