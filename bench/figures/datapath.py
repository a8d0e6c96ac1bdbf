"""The calculation of the figures for the data path: rates, latency, ciphers and underlays."""

from __future__ import annotations

import statistics

from bench.ciphers import limit
from bench.ciphers.keys import KeysResult
from bench.ciphers.tunnels import CipherResult
from bench.figures import Figures
from bench.system.families import FamilyResult
from bench.system.networks import NetworksResult
from bench.system.run import UDP_LARGE_PAYLOADS, SystemResult
from bench.wan.run import WanResult

SMALL_PAYLOAD = 64


def _add_flow_cache(figures: Figures, result: SystemResult) -> None:
    """Add what the flow cache gains between hosts and on one, and what it costs other traffic."""
    for key, measured, other in (
        ("tcp1_over_uncached", result.tcp1_gbps, "uncached"),
        ("rr_over_uncached", result.rr_per_s, "uncached"),
        ("crr_over_uncached", result.crr_per_s, "uncached"),
        ("service_rr_over_uncached", result.service_rr_per_s, "uncached"),
        ("host_rr_over_unhooked", result.host_rr_per_s, "uncached"),
        ("local_tcp1_over_bridge", result.local.tcp1_gbps, "bridge"),
        ("local_rr_over_bridge", result.local.rr_per_s, "bridge"),
        ("local_redis_over_bridge", result.local.redis_per_s, "bridge"),
    ):
        if measured:
            figures.put_ratio(key, measured["weft"], measured[other])


def _add_large_udp(figures: Figures, result: SystemResult) -> None:
    """Add the ratio to kernel VXLAN for each size of large datagrams, and the worse of them."""
    keys = []
    for size in UDP_LARGE_PAYLOADS:
        keys.append(f"udp{size}_pps_over_vxlan")
        figures.put_ratio(keys[-1], result.udp_pps["weft"][size], result.udp_pps["vxlan"][size])
    figures.put_worst("udp_large_over_vxlan", keys)


def add_system(figures: Figures, result: SystemResult) -> None:
    """Add the figures of whole nodes, and the medians that they come from."""
    small = {variant: by_size[SMALL_PAYLOAD] for variant, by_size in result.udp_pps.items()}
    figures.put_ratio("tcp1_over_vxlan", result.tcp1_gbps["weft"], result.tcp1_gbps["vxlan"])
    figures.put_ratio("tcp4_over_vxlan", result.tcp4_gbps["weft"], result.tcp4_gbps["vxlan"])
    figures.put_ratio("udp64_pps_over_vxlan", small["weft"], small["vxlan"])
    _add_large_udp(figures, result)
    tcp1, cut = result.tcp1_gbps, result.tcp1_cut_gbps
    figures.put_ratio("sleeve_tcp1_over_vxlan", tcp1["sleeve"], tcp1["vxlan"])
    figures.put_ratio("pipeline_tcp1_over_vxlan", tcp1["pipeline"], tcp1["vxlan"])
    figures.put_ratio("rr_over_vxlan", result.rr_per_s["weft"], result.rr_per_s["vxlan"])
    figures.put_ratio("crr_over_vxlan", result.crr_per_s["weft"], result.crr_per_s["vxlan"])
    figures.put_ratio("tcp1_over_vxlan_cut", cut["weft"], cut["vxlan"])
    figures.put_ratio("redis_over_vxlan", result.redis_per_s["weft"], result.redis_per_s["vxlan"])
    _add_flow_cache(figures, result)
    cores = result.router_cores_per_gbps
    figures.put("router_cores_per_gbps", statistics.median(cores), cores)
    added = [
        ours - raw for ours, raw in zip(result.rtt_us["weft"], result.rtt_us["raw"], strict=True)
    ]
    medians = {name: statistics.median(values) for name, values in result.rtt_us.items()}
    figures.put("rtt_added_us", medians["weft"] - medians["raw"], added)
    over = [
        ours - its for ours, its in zip(result.rtt_us["weft"], result.rtt_us["vxlan"], strict=True)
    ]
    figures.put("rtt_over_vxlan_us", medians["weft"] - medians["vxlan"], over)
    figures.put_ratio("rtt_over_socat", result.lone_rtt_us["sleeve"], result.lone_rtt_us["socat"])
    busiest = max(result.idle, key=lambda idle: idle.cpu_percent)
    figures.put("idle_cpu_percent", busiest.cpu_percent, [one.cpu_percent for one in result.idle])
    figures.put("idle_wakeups_per_s", max(idle.wakeups_per_s for idle in result.idle))
    figures.put("router_rss_mb", max(result.router_rss_mb), result.router_rss_mb)
    figures.put_ratio("loss1_tcp_over_raw", result.loss_gbps["weft"], result.loss_gbps["raw"])
    figures.put_ratio("tcp1_over_raw", result.tcp1_gbps["weft"], result.tcp1_gbps["raw"])
    for measured, unit, name in (
        (result.tcp1_gbps, "gbps", "tcp1"),
        (result.tcp4_gbps, "gbps", "tcp4"),
        (result.rr_per_s, "per_s", "rr"),
        (result.crr_per_s, "per_s", "crr"),
        (result.redis_per_s, "per_s", "redis"),
        (result.service_rr_per_s, "per_s", "service_rr"),
        (result.host_rr_per_s, "per_s", "host_rr"),
        (result.local.tcp1_gbps, "gbps", "local_tcp1"),
        (result.local.rr_per_s, "per_s", "local_rr"),
        (result.local.redis_per_s, "per_s", "local_redis"),
        (small, "pps", "udp64"),
        (result.rtt_us, "us", "rtt"),
        (result.lone_rtt_us, "us", "lone_rtt"),
        (result.under_load.loaded_us, "us", "loaded_rtt"),
        (result.loss_gbps, "gbps", "loss1_tcp1"),
    ):
        for variant, values in measured.items():
            if values:
                figures.put(f"{name}_{variant}_{unit}", statistics.median(values), values)


def add_wan(figures: Figures, result: WanResult) -> None:
    """Add the figures of WAN lines; the keys of other overlays end in their names."""
    for key, by_variant in result.rounds.items():
        for variant, values in by_variant.items():
            suffix = "" if variant == "weft" else f"_{variant}"
            figures.put(key + suffix, statistics.median(values), values)
    bursts = [result.rounds[f"wan_{line}_arrived"]["weft"] for line in ("uplink", "stream")]
    figures.put(
        "wan_bursts_arrived",
        min(map(statistics.median, bursts)),
        list(map(min, *bursts, strict=False)),
    )


def add_ciphers(figures: Figures, result: CipherResult) -> None:
    """Add the ratios to unencrypted traffic, to the limit and to the rivals, and the medians."""
    tcp, udp = result.tcp1_gbps, result.udp64_pps
    for cipher in ("secretbox", "gcm"):
        figures.put_ratio(f"tcp1_{cipher}_over_plain", tcp[cipher], tcp["plain"])
        figures.put_ratio(f"udp64_{cipher}_over_plain", udp[cipher], udp["plain"])
    rr, crr, redis = result.rr_per_s, result.crr_per_s, result.redis_per_s
    idle, loaded = result.under_load.idle_us, result.under_load.loaded_us
    compared = {"tcp1": tcp, "rr": rr, "crr": crr, "redis": redis, "loaded_rtt": loaded}
    figures.put_ratio("gcm_loaded_rtt_over_idle", loaded["gcm"], idle["gcm"])
    figures.put_ratio("gcm_tcp1_over_limit", tcp["gcm"], tcp[limit.VARIANT])
    for rival in result.rivals:
        for name, measured in compared.items():
            figures.put_ratio(f"gcm_{name}_over_{rival}", measured["gcm"], measured[rival])
    for name, measured in (
        ("tcp1_gbps", tcp),
        ("udp64_pps", udp),
        ("rr_per_s", rr),
        ("crr_per_s", crr),
        ("redis_per_s", redis),
        ("rtt_us", idle),
        ("loaded_rtt_us", loaded),
    ):
        for variant, values in measured.items():
            # a separate key each, since these are only comparable with one another
            figures.put(f"cipher_{variant}_{name}", statistics.median(values), values)


def add_keys(figures: Figures, result: KeysResult) -> None:
    """Add the figures of host keys."""
    tcp = result.tcp1_gbps
    figures.put_ratio("keys_tcp1_over_password", tcp["keys"], tcp["password"])
    figures.put("revoke_ms", statistics.median(result.revoke_ms), result.revoke_ms)


def add_families(figures: Figures, result: FamilyResult) -> None:
    """Add the ratios of IPv6 to kernel VXLAN over IPv6, and to IPv4."""
    tcp, reference = result.tcp1_gbps, result.reference_gbps
    figures.put_ratio("underlay6_over_vxlan6", tcp["underlay6"], reference["vxlan6"])
    figures.put_ratio("all6_over_vxlan6", tcp["underlay6-tcp6"], reference["vxlan6-tcp6"])
    figures.put_ratio("tcp6_over_tcp4", tcp["clear-tcp6"], tcp["clear"])
    figures.put_ratio("gcm_tcp6_over_tcp4", tcp["gcm-tcp6"], tcp["gcm"])
    figures.put_ratio("underlay6_over_underlay4", tcp["underlay6"], tcp["clear"])
    figures.put_ratio("all6_over_all4", tcp["underlay6-tcp6"], tcp["clear"])


def add_networks(figures: Figures, result: NetworksResult) -> None:
    """Add the cost of isolated networks, between two hosts and on one."""
    rates = result.crr_per_s
    figures.put_ratio("crr_200_networks_over_none", rates["named"], rates["none"])
    figures.put_ratio("local_crr_200_networks_over_none", rates["named-local"], rates["none-local"])
