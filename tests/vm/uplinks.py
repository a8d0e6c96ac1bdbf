"""Helpers that make the VM's NICs the uplinks of two hosts. Each NIC is named after its driver."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from weftnet.lab.lab import Lab
from weftnet.lab.plan import UNDERLAY_PREFIX_LEN

DRIVERS: Final = ("virtio_net", "e1000e", "vmxnet3")


def distribute(lab: Lab) -> None:
    """Give each host one NIC of each driver."""
    for driver in DRIVERS:
        links = Path("/sys/class/net").glob("*/device/driver")
        names = [each.parents[1].name for each in links if each.resolve().name == driver]
        for name, host in zip(names, lab.hosts, strict=True):
            move = ["ip", "link", "set", name, "netns", host.namespace.net_path, "name", driver]
            subprocess.run(move, check=True)
            host.ip(f"link set {driver} up")


def use(lab: Lab, driver: str) -> None:
    """Move the hosts' addresses to the NICs of a driver, while the nodes run."""
    for host in lab.hosts:
        if host.uplink != driver:
            address = f"{host.address}/{UNDERLAY_PREFIX_LEN}"
            host.ip(f"addr add {address} dev {driver}", f"addr del {address} dev {host.uplink}")
            host.uplink = driver
