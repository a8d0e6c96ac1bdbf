"""Checks for faults of a host and its settings that keep pods from our network. Blocking.

``weft doctor``, ``weft status`` and Events of Kubernetes show the results.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Final

from weftnet.base.warnings import WarningCode
from weftnet.cni.install import CONFLIST, WRITABLE, plugin_directory
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.host.files import HostFiles

_API: Final = "KUBERNETES_SERVICE_HOST"
_LISTS: Final = (".conf", ".conflist", ".json")
_LOG_READERS: Final = Path("/proc/thread-self/net/netfilter/nfnetlink_log")
#: The group of the packet log by which weave-npc learns of connections that it blocked.
_LOG_GROUP: Final = "86"
NETWORKS: Final = Path("/etc/cni/net.d")


def examine_cluster(
    files: HostFiles, universe: IPv4Network, environ: Mapping[str, str]
) -> Iterator[Check]:
    """Yield the checks of a host that runs pods; on other hosts there are none."""
    networks = Path(files.path(str(NETWORKS)))
    if (networks / CONFLIST).exists():
        yield first_network(networks) or Check("CNI network", OK, f"{CONFLIST} is the one in use")
        directory = Path(files.path(str(plugin_directory(None))))
        if (read_only := unwritable(directory)) is not None:
            yield read_only
    if (overlap := service_overlap(universe, environ)) is not None:
        yield overlap
    if (controller := policy_controller()) is not None:
        yield controller


def first_network(directory: Path) -> Check | None:
    """Return a check that fails if runtimes use another network: the first by name counts."""
    try:
        names = sorted(path.name for path in directory.iterdir() if path.suffix in _LISTS)
    except OSError:
        return None
    if not names or names[0] >= CONFLIST:
        return None
    return Check(
        "CNI network",
        FAIL,
        f"{names[0]} in {directory} comes before {CONFLIST}, so pods get the network of that file",
        f"remove {names[0]} if it is left from another pod network, and start its pods again",
        WarningCode.OTHER_CNI_NETWORK,
    )


def unwritable(directory: Path) -> Check | None:
    """Return a check that fails if ``directory`` is read-only, so no plugin can be installed."""
    try:
        if not os.statvfs(directory).f_flag & os.ST_RDONLY:
            return None
    except OSError:
        return None
    return Check(
        "CNI plugins",
        FAIL,
        f"{directory} is read-only: plugins are neither installed nor updated",
        WRITABLE,
    )


def service_overlap(universe: IPv4Network, environ: Mapping[str, str]) -> Check | None:
    """Return a check that fails if the API server's address lies in the range of the pods.

    The address is usually that of a Service.
    """
    try:
        address = IPv4Address(environ.get(_API, ""))
    except ValueError:
        return None
    if address not in universe:
        return None
    return Check(
        "service range",
        FAIL,
        f"the API server's address {address} lies in the pods' range {universe}",
        "set IPALLOC_RANGE to a range that neither Services nor hosts use, on all nodes",
    )


def policy_controller(readers: Path = _LOG_READERS) -> Check | None:
    """Return a warning if the policy controller of Weave Net runs on this host.

    A pod cannot see processes of other pods, but the kernel lists the readers of the packet log.
    """
    try:
        groups = [line.split()[0] for line in readers.read_text(encoding="ascii").splitlines()]
    except OSError:
        return None
    if _LOG_GROUP not in groups:
        return None
    return Check(
        "Weave Net",
        WARN,
        "weave-npc of Weave Net still runs here, but no traffic passes its rules any more",
        "remove its container: kubectl -n kube-system delete daemonset weave-net --cascade=orphan,"
        " then apply the manifest again",
        WarningCode.WEAVE_NPC_RUNNING,
    )
