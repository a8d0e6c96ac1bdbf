"""This module checks a new pod during an update, before the pod goes on standby.

A pod on *standby* waits to replace the running one. It counts as ready, which makes Kubernetes stop
the old pod. If a check fails before that point, the old pod keeps running, and the host keeps its
network. An invalid setting ends the container. All other checks are repeated until they pass.

If the old pod is already deleted, waiting would save nothing, so these other checks hold nothing
back. That is how deleting all pods changes a setting that must be the same on all nodes.

Ref: docs/design/cluster.md#readiness.
"""

from __future__ import annotations

import os
from contextlib import suppress
from ipaddress import IPv4Network
from typing import Final

import anyio

from weftnet.api.http_addr import parse_group, parse_http_addrs
from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import ConfigError, OptionError
from weftnet.base.threads import run_in_thread
from weftnet.base.watchdog import keeping_alive
from weftnet.cni.install import plugin_directory
from weftnet.contract.warnings import WarningCode
from weftnet.control.identity import parse_name
from weftnet.control.membership.mesh_options import parse_subnets
from weftnet.control.password import check_password, take_password
from weftnet.doctor.kubernetes import service_overlap
from weftnet.host.overlap import parse_allowed
from weftnet.host.service import HostSettings
from weftnet.ipam.settings import parse_ipam
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.events import NodeEvents
from weftnet.kube_api.owner import check_owner
from weftnet.kube_api.rollout import Gate, Hold, check_rights, daemon_pods
from weftnet.kube_pod.checks import RangeCheck
from weftnet.kube_pod.cni_files import CniFiles
from weftnet.kube_pod.running_node import Report, read_report
from weftnet.kube_pod.settings import KubeSettings
from weftnet.linux import capabilities
from weftnet.linux.settings.sysctl import NET
from weftnet.mesh.dialer import parse_peer_text
from weftnet.options.common import DEFAULT_RANGE
from weftnet.options.node import ControlOptions
from weftnet.options.variables import in_pod_terms

_API_S: Final = 10.0
_DIAL_S: Final = 3.0
_ENDPOINT: Final = (
    "if it is not down, check kube-proxy or the ConfigMap kubernetes-services-endpoint"
)


class Preflight:
    """The checks of one pod.

    Raises:
        ConfigError: a setting is invalid.
    """

    def __init__(self, options: ControlOptions) -> None:
        self._options = options
        settings = self._settings = KubeSettings.of(os.environ, options)
        password = take_password(options.password_file, dict(os.environ), options.old_password_file)
        self._password = password
        self._range = DEFAULT_RANGE if options.ipalloc_range is None else options.ipalloc_range
        self._plan = parse_plan(options.ipalloc_range6, options.ip_families)
        if self._plan.prefix is not None and not self._range:
            raise OptionError("--ipalloc-range6", "needs a range; give --ipalloc-range, too")
        self._allowed = parse_allowed(options.allow_overlap or ())
        filters = HostSettings.of(options, self._plan, ()).filters_packets
        self._policy = filters and not options.expect_npc
        self._peers = [parse_peer_text(each) for each in options.peers or ()]
        _parse_others(options, self._range)
        plugins = plugin_directory(settings.plugins)
        self._files = CniFiles(plugins, settings.networks, settings.conflist)
        self._api = Api(settings.server)
        self._events = NodeEvents(self._api, settings.node)
        self._gate = Gate(self._api, settings.node, settings.revision)
        #: The Node's UID, known once the account has proved to have its rights.
        self._uid = ""
        self._fits_host = False
        self._follows_deleted = False

    def wait_reason(self) -> str:
        """Return why this pod must not stand by yet; "" if it may. Starts an event loop."""
        return anyio.run(self._check)

    async def _check(self) -> str:
        async with keeping_alive(), self._api.session():
            on_host = await self._check_host()
            in_cluster = await self._check_cluster(may_go=on_host is None)
            hold = None if self._follows_deleted else on_host or in_cluster
            if hold is not None and hold.is_fault:
                text = f"the new pod does not replace the running one: {hold.reason}"
                with anyio.move_on_after(_DIAL_S):
                    uid = self._uid or self._settings.node
                    await self._events.record("UpdateHeld", text, uid, warning=True)
        return "" if hold is None else hold.reason

    async def _check_cluster(self, *, may_go: bool) -> Hold | None:
        node = self._settings.node
        with anyio.move_on_after(_API_S):
            try:
                if not self._uid:
                    older = (await daemon_pods(self._api, node))[1:]
                    if older and all(pod.is_deleted for pod in older):
                        self._follows_deleted = True
                        return None
                    await check_rights(self._api, policy=self._policy)
                    self._uid = (await check_owner(self._api, node, None)).node_uid
                return await self._gate.find_hold(anyio.current_time()) if may_go else None
            except ApiError as err:
                return Hold(str(err) if err.status else f"{err}; {_ENDPOINT}")
        return Hold(f"API server {self._api.server.authority}: no response; {_ENDPOINT}")

    async def _check_host(self) -> Hold | None:
        if not self._fits_host and (reason := _missing_privilege() or await self._host_fault()):
            return Hold(reason)
        self._fits_host = True
        return None

    async def _host_fault(self) -> str:
        options = self._options
        ranges = self._plan.ranges(IPv4Network(self._range)) if self._range else ()
        if found := service_overlap(ranges, os.environ):
            return found.sentence()
        running = await read_report(options.http_addr)
        was_encrypted = running is not None and running.router.encryption and not running.members
        try:
            await run_in_thread(self._files.check)
            check_password(options, self._password, was_encrypted=was_encrypted)
        except (ConfigError, OSError) as err:
            return in_pod_terms(str(err))
        encrypts = self._password.value is not None
        if running is not None and (
            reason := running.conflict(encrypts, options.port, self._range, self._plan)
            or await self._overlap_of_new_prefix(running)
        ):
            return reason
        if self._peers and not await self._reaches_a_peer():
            return "none of KUBE_PEERS accepts a connection; correct it, or leave it out"
        return ""

    async def _overlap_of_new_prefix(self, running: Report) -> str:
        """Describe an overlap of a newly added IPv6 prefix with the host's routes; "" if none.

        A running node would only warn of such an overlap, so the update has to stop here.
        """
        prefix = self._plan.prefix
        if prefix is None or running.ipam is None or running.ipam.prefix == str(prefix):
            return ""
        check = RangeCheck([prefix], self._options.bridge, self._allowed)
        await check.refresh()
        found = (each.warning for each in check.overlaps())
        return next((str(each) for each in found if each.code is WarningCode.RANGE_OVERLAP), "")

    async def _reaches_a_peer(self) -> bool:
        reached = anyio.Event()

        async def dial(host: str, port: int | None) -> None:
            with suppress(OSError, UnicodeError):
                async with await anyio.connect_tcp(host, port or self._options.port):
                    reached.set()

        async with anyio.create_task_group() as tasks:
            for host, port in self._peers:
                tasks.start_soon(dial, host, port)
            with anyio.move_on_after(_DIAL_S):
                await reached.wait()
            tasks.cancel_scope.cancel()
        return reached.is_set()


def _missing_privilege() -> str:
    """Return which privilege this pod lacks to set up a host; "" if it lacks none.

    The lack would otherwise show only later, because the running pod has already set up this host.
    """
    if missing := capabilities.lacking("NET_ADMIN", "NET_RAW", "SYS_ADMIN"):
        return (
            f"the container lacks the capabilities {', '.join(missing)}; add them to its "
            "securityContext, or set the chart's value privileged=true"
        )
    if not os.access(NET / "ipv4/ip_forward", os.W_OK):
        return (
            f"the sysctls in {NET} cannot be written; mount the volume sysctl-net as the manifest "
            "does, or set the chart's value privileged=true"
        )
    return ""


def _parse_others(options: ControlOptions, range_: str) -> None:
    """Validate now the options that control would parse only after it has replaced the old pod."""
    parse_ipam(range_, options.ipalloc_default_subnet, options.ipalloc_init or "")
    parse_subnets(options.trusted_subnets)
    parse_group(options.http_group)
    parse_http_addrs(options.http_addr)
    parse_http_addrs(options.status_addr, "--status-addr")
    parse_http_addrs(options.metrics_addr, "--metrics-addr")
    if options.name is not None:
        parse_name(options.name)
