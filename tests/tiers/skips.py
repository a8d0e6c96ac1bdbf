"""A pytest plugin that skips the tests that this machine cannot run, and names the reason.

With ``WEFT_NO_SKIPS=1``, which ``.ci/run`` and the workflows set, a skipped test fails the run.
"""

from __future__ import annotations

import functools
import os
import subprocess
from dataclasses import dataclass
from typing import Final

import pytest

from tests.tree import ROOT
from weftnet.base.errors import ConfigError
from weftnet.lab import preflight


@dataclass(frozen=True, slots=True)
class Feature:
    """A part of the kernel that root's tests in ``directories`` rely on.

    ``probe`` is a shell command that succeeds in a new network namespace if the kernel has it.
    """

    name: str
    probe: str
    directories: tuple[str, ...] = ("",)


_FILTERING: Final = (
    *("bench", "cni", "containers", "control", "doctor", "host", "ipam", "linux", "policy"),
    *("runtimes", "netns/containers", "netns/flow_cache", "netns/host", "netns/ipv6"),
    *("netns/kubernetes", "netns/node", "netns/security", "api", "kube_pod", "migration"),
    *("chaos", "faults"),
)
_FAST_PATH: Final = ("bench", "capture", "lab", "native/fast_path", "netns", "router")
FEATURES: Final = (
    Feature("veth and bridge devices", "ip link add type veth && ip link add type bridge"),
    Feature("IPv6", "test -e /proc/net/if_inet6"),
    Feature("nftables", "nft 'table inet t { chain c { ct state new; }; }; add table bridge t'"),
    Feature("VXLAN", "ip link add type vxlan id 1 dstport 4789", _FAST_PATH),
    Feature(
        "tc with BPF",
        "tc qdisc add dev lo clsact && tc filter add dev lo egress bpf bytecode '1,6 0 0 0'",
        _FAST_PATH,
    ),
    # not loaded here, because the module changes how the machine's own bridges forward
    Feature("br_netfilter (modprobe br_netfilter)", "test -e /proc/sys/net/bridge", _FILTERING),
)


def are_forbidden() -> bool:
    """Return whether this run has to run everything."""
    return os.environ.get("WEFT_NO_SKIPS", "") not in ("", "0")


@functools.cache
def why_no_nodes() -> str:
    """Return why this process cannot run nodes in namespaces; "" if it can."""
    if os.geteuid() != 0:
        return "needs root"
    try:
        preflight.check((*preflight.ALWAYS, "nft", "tc"))
    except ConfigError as err:
        return str(err)
    return ""


@functools.cache
def _has(feature: Feature) -> bool:
    argv = ("unshare", "--net", "sh", "-c", feature.probe)
    return subprocess.run(argv, capture_output=True, check=False).returncode == 0


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test of root's for which a privilege or a part of the kernel is missing."""
    if not item.get_closest_marker("root"):
        return
    if reason := why_no_nodes():
        pytest.skip(reason)
    for feature in FEATURES:
        relies = any(ROOT / "tests" / each in item.path.parents for each in feature.directories)
        if relies and not _has(feature):
            pytest.skip(f"needs a kernel with {feature.name}")


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Turn skips into a failed run where nothing may be skipped."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    is_clean = session.exitstatus == pytest.ExitCode.OK
    if are_forbidden() and is_clean and reporter and reporter.stats.get("skipped"):
        reporter.write_line("\nskipped tests fail this run, because WEFT_NO_SKIPS is set", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
