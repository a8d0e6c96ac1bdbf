"""Made-up results for the tests of the command and of the publication."""

from __future__ import annotations

from bench.figures import Chart, Figures, Series, Table
from bench.node import commands


def paths() -> Figures:
    figures = Figures()
    labels = {"raw": "no overlay", "vxlan": "kernel VXLAN", "weft": "Weftnet"}
    series = [
        Series("TCP", {"raw": [20, 22, 21], "vxlan": [20, 10, 30], "weft": [8, 9, 7]}, 1),
        Series("Requests/s", {"raw": [4e4], "vxlan": [25e3], "weft": [2e4]}),
        Series("UDP", {"raw": [9e3], "vxlan": [2e3], "weft": [600]}),
    ]
    figures.charts["unencrypted"] = Chart("Unencrypted paths", labels, ["weft"], series)
    figures.tables["settings"] = Table(lead="Redis 7.6.5.")
    figures.under("vxlan-ratios").ratio("tcp1_over_vxlan_cut", [9, 11, 10], [10] * 3, "cut")
    figures.put("router_rss_mb", 51, "memory", form="0.0 MB")
    return figures


def tunnels() -> Figures:
    figures = Figures(facts={"wireguard_go_version": "v0.1.2"})
    series = [
        Series("TCP", {"gcm": [9, 8, 8], "wireguard_go": [4, 4, 5]}, 1),
        Series("Requests/s", {"gcm": [800], "wireguard_go": [500]}),
    ]
    labels = {"gcm": "Weftnet", "wireguard_go": "wireguard-go"}
    figures.charts["encrypted"] = Chart("Encrypted paths", labels, ["gcm"], series)
    figures.tables["rivals"] = Table(["Program"], [["wireguard-go"]], "3 rounds.")
    figures.medians("cipher_{}_loaded_rtt_us", {"gcm": [1500], "wireguard_go": [30e3]})
    figures.ratio("gcm_tcp1_over_wireguard_go", [9, 8, 8], [4, 4, 5], "TCP ÷ wireguard-go")
    return figures


def short_commands() -> Figures:
    return commands.evaluate({"python": [0.01], "ps": [0.25]})
