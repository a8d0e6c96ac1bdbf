"""Checks of a Kubernetes host for faults that keep pods from using the overlay.

The results appear in ``weft doctor``, in ``weft status`` and in Kubernetes Events. The functions
block.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from weftnet.base.ip import Family, Network
from weftnet.cni.install import CONFLIST, NAMES, WRITABLE, plugin_directory
from weftnet.cni.network_lists import NETWORKS, SUFFIXES, NetworkList, first_file, read_list
from weftnet.contract.warnings import WarningCode
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.host.files import HostFiles

_API: Final = "KUBERNETES_SERVICE_HOST"
_LOG_READERS: Final = Path("/proc/thread-self/net/netfilter/nfnetlink_log")
#: The NFLOG group from which weave-npc reads the connections that its rules have blocked.
_LOG_GROUP: Final = "86"
_MULTUS: Final = ("multus", "multus-shim")


def examine_cluster(
    files: HostFiles, ranges: Iterable[Network], environ: Mapping[str, str]
) -> Iterator[Check]:
    """Yield the checks for a host that runs pods. On other hosts, yield nothing."""
    networks = Path(files.path(environ.get("WEAVE_CNI_CONFIG_DIR") or str(NETWORKS)))
    if (networks / CONFLIST).exists():
        yield first_network(networks) or Check("CNI network", OK, f"{CONFLIST} is the one in use")
        directory = Path(files.path(str(plugin_directory(None))))
        if (read_only := unwritable(directory)) is not None:
            yield read_only
    if (overlap := service_overlap(ranges, environ)) is not None:
        yield overlap
    if (controller := policy_controller()) is not None:
        yield controller


def first_network(directory: Path) -> Check | None:
    """Return a failed check if container runtimes would use another CNI network, else None.

    Runtimes use the file in ``directory`` whose name sorts first. That file is no fault if it
    passes pods on to our plugin, as the files of Multus and of service meshes do.
    """
    if (path := first_file(directory)) is None or (name := path.name) >= CONFLIST:
        return None
    plugins = read_list(path).chain
    if _has_ours(plugins):
        return None
    remedy = f"remove {name} if it is left from another pod network, and start its pods again"
    if multus := next((each for each in plugins if each.type in _MULTUS), None):
        if _delegates_to_us(multus, directory):
            return None
        remedy = f"make {CONFLIST} the default network of Multus, and start the pods again"
    return Check(
        "CNI network",
        FAIL,
        f"{name} in {directory} comes before {CONFLIST}, so pods get the network of that file",
        remedy,
        WarningCode.OTHER_CNI_NETWORK,
    )


def _has_ours(networks: Iterable[NetworkList]) -> bool:
    return any(each.type == NAMES[0] or _has_ours(each.plugins or ()) for each in networks)


def _delegates_to_us(multus: NetworkList, directory: Path) -> bool:
    """Return whether our network is the default of Multus. Assume so if we cannot find out."""
    default = Path(multus.cluster_network)
    if default.suffix in SUFFIXES:  # A path inside Multus's pod, which mounts the same directory.
        return default.name == CONFLIST or _has_ours(read_list(directory / default.name).chain)
    return bool(multus.cluster_network) or not multus.delegates or _has_ours(multus.delegates)


def unwritable(directory: Path) -> Check | None:
    """Return a failed check if the plugins' ``directory`` is read-only, else None."""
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


def service_overlap(ranges: Iterable[Network], environ: Mapping[str, str]) -> Check | None:
    """Return a failed check if the API server's address lies in one of the pods' ranges.

    That address is usually a Service IP, so the Service range then overlaps the pods' range.
    """
    try:
        address = ip_address(environ.get(_API, "").strip("[] "))
    except ValueError:
        return None
    if (range_ := next((each for each in ranges if address in each), None)) is None:
        return None
    variable = "IPALLOC_RANGE" if Family.of(address) is Family.IPV4 else "IPALLOC_RANGE6"
    return Check(
        "service range",
        FAIL,
        f"the API server's address {address} lies in the pods' range {range_}",
        f"set {variable} to a range that neither Services nor hosts use, on all nodes",
    )


def policy_controller(readers: Path = _LOG_READERS) -> Check | None:
    """Return a warning if the policy controller of Weave Net runs on this host.

    A pod cannot see the processes of other pods, so this looks for a reader of weave-npc's NFLOG
    group instead.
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
