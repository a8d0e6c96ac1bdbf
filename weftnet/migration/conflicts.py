"""Checks, before a node starts, for devices and TCP ports that Weave Net or a second node uses.

The router process refuses such devices too, but that would be too late. ``weft launch`` starts the
router only after control has taken over Weave Net's peer name, range and containers. If the start
failed at that point, the next start would find nothing left to adopt.

Ref: docs/protocol/packet-filter.md#layout.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from weftnet.base.errors import ConfigError
from weftnet.host.files import HostFiles
from weftnet.linux.devices import FAST_DATAPATH, PORT, USUAL_NAME
from weftnet.linux.listeners import is_port_taken
from weftnet.options.node import ControlOptions


def has_weave_net(files: HostFiles, net: Path = Path("/sys/class/net")) -> bool:
    """Return whether a Weave Net router left its devices or its state on this host."""
    try:
        check_devices(None, net=net)
    except ConfigError:
        return True
    from weftnet.migration.weave_file import at_default_paths

    return bool(at_default_paths(files))


def takes_over(options: ControlOptions) -> bool:
    """Return whether this start may replace Weave Net.

    ``--adopt`` alone does not decide this, because the option stays stored after the take-over.
    """
    if not options.adopt:
        return False
    from weftnet.migration.weave_file import is_weave_state
    from weftnet.state.store import state_path

    path, files = state_path(options.db_prefix), HostFiles.of(options.host_root, options.proc_path)
    return (
        not os.path.exists(path)  # noqa: PTH110  False for a path that cannot be read
        or is_weave_state(path)
        or bool(options.adopt_db and os.path.lexists(files.path(options.adopt_db)))
        or has_weave_net(files)
    )


def refuse_running(mesh: tuple[str, int], http_ports: Iterable[int]) -> None:
    """Refuse the take-over if a router listens on this node's ports. Call it before any change.

    Raises:
        ConfigError: one of these ports is in use.
    """
    for address in (mesh, *(("127.0.0.1", port) for port in http_ports)):
        if is_port_taken(address):
            raise ConfigError(
                f"--adopt: a router is running, TCP port {address[1]} is in use; stop Weave Net "
                "first: weave stop"
            )


def check_devices(
    capture: str | None, bridge: str | None = None, net: Path = Path("/sys/class/net")
) -> None:
    """Refuse to start if another router's devices exist.

    ``capture`` is the user's ``--capture``. With ``packet``, this node itself uses a veth pair
    that has the same name as Weave Net's, so that pair is accepted. ``bridge`` is the bridge to
    which the router's interface must belong, or None to accept any bridge.

    Raises:
        ConfigError: there is such a device; the message says what to do.
    """
    # If the router's bridge port is this node's own TAP, a device with the name of Weave Net's
    # datapath is harmless, because it gets no frames from containers.
    if (net / FAST_DATAPATH).exists() and not (net / PORT / "tun_flags").exists():
        raise ConfigError(
            f"--adopt: {FAST_DATAPATH} is here, a Weave Net fast datapath; stop Weave Net, then "
            "start with --adopt, which keeps its containers, or run `weave reset`, which does not"
        )
    port = net / PORT
    master = (port / "master").resolve().name if (port / "master").exists() else bridge
    if bridge and master and master != bridge and not _had_name(net / master, bridge):
        raise ConfigError(
            f"--weave-bridge: this host has a node already, on the bridge {master}, and can have "
            f"only one; stop that one first, or remove what is left of it: ip link delete {PORT}"
        )
    if capture != "packet" and port.exists() and not (port / "tun_flags").exists():
        raise ConfigError(
            f"--adopt: {PORT} is here and is not a TAP device, perhaps a router's veth; if it "
            "belongs to Weave Net, stop that and start with --adopt, or remove it with "
            f"`ip link delete {PORT}`"
        )


def _had_name(device: Path, name: str) -> bool:
    """Return whether a device is a node's bridge ``name`` that someone has renamed.

    The device's alias records its original name, which the router restores.
    """
    try:
        return (device / "ifalias").read_text("utf-8", "replace").strip() == USUAL_NAME + name
    except OSError:
        return False
