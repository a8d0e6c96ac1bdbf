"""The calculation of the figures for containers: attaching, IPAM and DNS."""

from __future__ import annotations

import statistics

from bench.containers import cost, latency
from bench.containers.attach import AttachResult
from bench.containers.docker import DockerResult
from bench.containers.startup import StartupResult
from bench.dns.run import DnsResult
from bench.figures import Figures
from bench.ipam.run import IpamResult


def add_attach(figures: Figures, result: AttachResult) -> None:
    """Add the figures of attaching containers; of the bursts, the worse one counts."""
    _add_attach_times(figures, result.times)
    few, many = result.costs.few, result.costs.many
    _add_attach_cpu(figures, "attach", few.brief_ms, many.brief_ms)
    _add_attach_cpu(figures, "attach_lasting", few.lasting_ms, many.lasting_ms)
    for short_of, burst in result.bursts.items():
        figures.put(f"burst_{short_of}_add_share", burst.share)
        figures.put(f"burst_{short_of}_s", burst.seconds)
    figures.put("burst_add_share", min(burst.share for burst in result.bursts.values()))


def _add_attach_cpu(
    figures: Figures, prefix: str, few: dict[str, list[float]], many: dict[str, list[float]]
) -> None:
    """Add the CPU time on both hosts and its ratio, for both processes together and for each.

    These are means, since a node's periodic work falls unevenly on the rounds.
    """
    for infix, roles in (("", cost.ROLES), *((f"_{role}", (role,)) for role in cost.ROLES)):
        key = f"{prefix}{infix}_cpu"
        small, large = (
            [sum(one) for one in zip(*(host[role] for role in roles), strict=True)]
            for host in (few, many)
        )
        figures.put(f"{key}_{cost.FEW}_ms", statistics.mean(small), small)
        figures.put(f"{key}_{cost.MANY}_ms", statistics.mean(large), large)
        singles = [one / other for one, other in zip(large, small, strict=True)]
        figures.put(f"{key}_{cost.MANY}_over_{cost.FEW}", sum(large) / sum(small), singles)


def _add_attach_times(figures: Figures, result: latency.Times) -> None:
    """Add the times of single attaches, with the rounds' medians as spread."""
    for name, key in (
        ("weft", "attach_median_ms"),
        ("ip", "attach_ip_ms"),
        ("bridge", "attach_bridge_plugin_ms"),
    ):
        if rounds := result.ways.get(name):
            figures.put(key, _pooled(rounds), list(map(statistics.median, rounds)))
    ours = sorted(value for one in result.ways["weft"] for value in one)
    figures.put("attach_p99_ms", ours[min(len(ours) - 1, len(ours) * 99 // 100)])
    figures.put(
        "detach_median_ms", _pooled(result.detach), list(map(statistics.median, result.detach))
    )
    for name, key in (("ip", "attach_over_ip"), ("bridge", "attach_over_bridge_plugin")):
        if theirs := result.ways.get(name):
            medians = [list(map(statistics.median, each)) for each in (result.ways["weft"], theirs)]
            figures.put_ratio(key, *medians)


def _pooled(rounds: list[list[float]]) -> float:
    return statistics.median(value for one in rounds for value in one)


def add_docker(figures: Figures, result: DockerResult) -> None:
    """Add the figures of a real Docker."""
    on_weave, on_bridge = result.run_ms["weave"], result.run_ms["user-bridge"]
    figures.put("docker_run_ms", statistics.median(on_weave), on_weave)
    for key, ours in (
        ("docker_run_over_user_bridge", result.run_ms["named"]),
        ("docker_run_weave_over_user_bridge", on_weave),
    ):
        ratios = [one / other for one, other in zip(ours, on_bridge, strict=True)]
        figures.put(key, statistics.median(ratios), ratios)
    for key, times in (
        ("reattach_ms", result.reattach_ms),
        ("reattach_after_start_ms", result.after_start_ms),
    ):
        figures.put(key, statistics.median(times), times)


def add_startup(figures: Figures, result: StartupResult) -> None:
    """Add the figures of a pod's start. A round's value is its median call."""
    rounds = {
        "stub": result.stub,
        "add": result.add,
        "add_dual": result.add_dual,
        "bridge": result.bridge,
        "hostlocal": result.host_local,
        "reference_hostlocal": result.reference_host_local,
    }
    medians = {name: [statistics.median(one) for one in calls] for name, calls in rounds.items()}
    for name, key in (
        ("stub", "stub_ms"),
        ("add", "add_median_ms"),
        ("bridge", "bridge_add_median_ms"),
        ("hostlocal", "hostlocal_add_median_ms"),
        ("reference_hostlocal", "reference_hostlocal_add_median_ms"),
    ):
        in_ms = [value * 1e3 for value in medians[name]]
        figures.put(key, statistics.median(in_ms), in_ms)
    calls = sorted(value for one in result.add for value in one)
    figures.put("add_p99_ms", calls[int(len(calls) * 0.99) - 1] * 1e3)
    figures.put_ratio("add_over_bridge", medians["add"], medians["bridge"])
    if result.add_dual:  # stored results of earlier releases lack it
        figures.put_ratio("add_dual_over_single", medians["add_dual"], medians["add"])
    figures.put_ratio(
        "hostlocal_over_reference",
        medians["hostlocal"],
        medians["reference_hostlocal"],
    )
    figures.put(f"add_{result.many}_s", result.many_s)


def add_ipam(figures: Figures, result: IpamResult) -> None:
    """Add the figures of address allocation, and the disk's speed in the same run."""
    for callers, loads in result.loads.items():
        rates = [load.per_second for load in loads]
        figures.put(f"allocs_per_s_{callers}", statistics.median(rates), rates)
        waits = [load.median_us for load in loads]
        figures.put(f"alloc_wait_{callers}_us", statistics.median(waits), waits)
    for key, values in (
        ("disk_commits_per_s", [disk.commits_per_s for disk in result.disk]),
        ("disk_syncs_per_s", [disk.syncs_per_s for disk in result.disk]),
    ):
        figures.put(key, statistics.median(values), values)
    figures.put("allocs_control_rss_mb", result.control_rss_mb)
    merging = result.merging
    figures.put("merge_1000_ms", statistics.median(merging.news), merging.news)
    figures.put("merge_1000_same_ms", statistics.median(merging.same), merging.same)
    figures.put("encode_1000_ms", statistics.median(merging.encode), merging.encode)
    if result.donation is not None:
        figures.put("donation_5000_kb", result.donation.size / 1000)
        figures.put("donation_5000_merge_ms", result.donation.merge_ms)
    if result.full_range is not None:
        figures.put("full_range_s", result.full_range.seconds)
        figures.put("full_range_rss_mb", result.full_range.rss_mb)


def add_dns(figures: Figures, result: DnsResult) -> None:
    """Add the figures of names: the node's next to dnsmasq's, and the cost of a large table."""
    rates = {name: [one.per_second for one in loads] for name, loads in result.rate.items()}
    figures.put_ratio("dns_local_over_dnsmasq", rates["weft"], rates["dnsmasq"])
    for name, values in rates.items():
        figures.put(f"dns_local_{name}_per_s", statistics.median(values), values)
    for kind, waits in (("local", result.local), ("forward", result.forward)):
        ours = [one.median_us for one in waits["weft"]]
        theirs = [one.median_us for one in waits["dnsmasq"]]
        added = [one - other for one, other in zip(ours, theirs, strict=True)]
        median = statistics.median(ours) - statistics.median(theirs)
        figures.put(f"dns_{kind}_added_us", median, added)
        figures.put(f"dns_{kind}_weft_us", statistics.median(ours), ours)
        figures.put(f"dns_{kind}_dnsmasq_us", statistics.median(theirs), theirs)
    seconds = [one.seconds for one in result.merged]
    figures.put("dns_merge_s", statistics.median(seconds), seconds)
    figures.put("dns_rss_mb", max(one.rss_mb for one in result.merged))
