"""This module decides whether a pod's node uses host keys, before the node starts.

The first of these that applies decides:

1. The operator's choice: WEFT_HOST_KEYS, WEFT_NO_PASSWORD or a password.
2. The node's state, if it has a key.
3. The cluster, whose routers show on their Nodes and in the ConfigMap whether they have keys.
4. The node's state without a key, or the state of Weave Net.

If none applies, the cluster is new, and uses keys. A node that has run unencrypted starts also
without the API server. Any other node without a key waits for it, and so never guesses.

Ref: docs/protocol/members.md#kubernetes.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import anyio

from weftnet.base.backoff import Backoff
from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import report_unready
from weftnet.base.watchdog import keeping_alive
from weftnet.control.membership.opening import PROTECTED
from weftnet.control.password import find_password
from weftnet.control.restarts import RestartLog
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.node_cache import request_node, request_some_nodes
from weftnet.kube_api.nodes import ClusterNode
from weftnet.kube_api.peer_list import Member
from weftnet.kube_api.reconciler import request_peer_list
from weftnet.kube_pod.host_keys import SETTING
from weftnet.kube_pod.settings import KubeSettings
from weftnet.options.node import ControlOptions
from weftnet.state.store import StateStore, state_path

#: Maximum wait for the API server, for a node that can start without it.
_START_S: Final = 2.0
#: The first and the longest pause between two attempts, for a node that has to wait.
_RETRY_S: Final = (0.25, 3.0)

log = logging.getLogger(__name__)


def choose_keys(options: ControlOptions, settings: KubeSettings) -> bool:
    """Return whether the node uses host keys. Starts an event loop, and may wait indefinitely.

    Raises:
        ConfigError: the password cannot be read.
    """
    password = find_password(options.password_file, os.environ).value
    if options.host_keys or options.no_password or password:
        return options.host_keys
    if (had_keys := _last_run(options)) is None:
        return anyio.run(_await_cluster, options, settings) is not False
    return had_keys or anyio.run(_try_cluster, settings) is True


def cluster_has_keys(
    own: ClusterNode | None, others: Iterable[ClusterNode], listed: Iterable[Member]
) -> bool | None:
    """Return whether the cluster uses host keys; None if it has never had a router.

    One key is enough, because a node with a key also connects to an unlocked network. But a node
    that was told to give its key up takes one again only if all others have one. ``listed`` has the
    ConfigMap's peers, which are all that remains when every Node has been replaced.
    """
    shown = [each.has_key for each in others if each.has_router]
    if own is not None and own.gave_up_key:
        return bool(shown) and all(shown)
    if own is not None and own.has_router:
        shown.append(own.has_key)
    shown = shown or [each.has_key for each in listed]
    return any(shown) if shown else None


def _last_run(options: ControlOptions) -> bool | None:
    """Return True if the state has a key, False if it is of an unencrypted node, and else None."""
    try:
        if state_path(options.db_prefix).exists():
            with StateStore.open(options.db_prefix) as store:
                if store.setting(SETTING) is not None:
                    return True
                if not store.is_new and store.setting(PROTECTED) is None:
                    return False
    except ConfigError:
        return False  # The file is Weave Net's, or the start reports that it cannot be used.
    return False if options.adopt else None


async def _ask_cluster(api: Api, settings: KubeSettings) -> bool | None:
    async with api.session():
        listed = await request_peer_list(api, settings.namespace)
        own, some = await request_node(api, settings.node), await request_some_nodes(api)
    others = [each for each in some if each.name != settings.node]
    return cluster_has_keys(own, others, listed.entries.values())


async def _try_cluster(settings: KubeSettings) -> bool | None:
    with anyio.move_on_after(_START_S), suppress(ApiError):
        return await _ask_cluster(Api(settings.server), settings)
    return None


async def _await_cluster(options: ControlOptions, settings: KubeSettings) -> bool | None:
    """Ask until the API server responds; meanwhile the probe and the doctor show the failure."""
    api, backoff, logged = Api(settings.server), Backoff(*_RETRY_S), ""
    async with keeping_alive():
        while True:
            try:
                return await _ask_cluster(api, settings)
            except ApiError as err:
                text = f"the API server has to say whether the cluster uses host keys: {err}"
                if text != logged:
                    log.warning("the node waits", extra=kv(reason=text))
                logged = text
                report_unready(Notifier(), text)
                RestartLog(options.control_socket).set_error("control", text)
                await anyio.sleep(max(err.retry_after_s, backoff.next_delay()))
