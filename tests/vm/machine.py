"""Harness that boots Debian's stock kernel under qemu, with a linked pair of NICs for each driver.

The kernel's package is unpacked below build/vm, not installed. ``WEFT_VM_KERNEL`` names another
metapackage, such as linux-image-6.12-amd64. The machine has no network except these links.

The CPU is emulated, and is tens of times slower than a real one. The guest's clock therefore counts
instructions. The guest sees a 1 GHz CPU however busy this machine is, and slow emulation does not
make a node's time-outs expire.
"""

from __future__ import annotations

import compileall
import lzma
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tests.kernel.guest import RESULTS, GuestKernel
from tests.runtimes.docker import static_busybox
from tests.tree import ROOT

_QEMU: Final = "qemu-system-x86_64"
_METAPACKAGE: Final = os.environ.get("WEFT_VM_KERNEL", "linux-image-amd64")
_STORE: Final = ROOT / "build" / "vm"
_ROOT_MODULES: Final = ("virtio_pci", "9pnet_virtio", "9p", "overlay")
#: virtio offers offloads only on TAP devices, so a bridge of this machine is its link.
_VIRTIO_LINK: Final = (
    "link add wire up type bridge mcast_snooping 0",
    *(f"tuntap add tap{end} mode tap" for end in (1, 2)),
    *(f"link set tap{end} master wire up" for end in (1, 2)),
)


def missing() -> list[str]:
    """Return what the virtual machine needs, and this machine lacks."""
    lacking = [name for name in (_QEMU, "apt-get", "depmod", "ipvsadm") if not shutil.which(name)]
    if static_busybox() is None:
        lacking.append("busybox-static")
    if platform.machine() != "x86_64":  # the guest runs this machine's programs
        lacking.append("an x86-64 CPU")
    if not lacking and _kernel_release() is None:
        lacking.append(f"Debian's package {_METAPACKAGE}")
    return lacking


def boot(module: str, arguments: Sequence[str]) -> GuestKernel:
    """Start the machine, which runs ``python -m MODULE ARGUMENT...`` and powers off."""
    release = _kernel_release()
    assert release is not None
    tree = _unpack(release)
    for package in ("capture", "cni", "crypto", "native", "router", "tests", "weftnet"):
        compileall.compile_dir(ROOT / package, quiet=1)  # the guest would take minutes
    command = (tree / "lib/modules", ROOT, sys.executable, "-m", module, *arguments)
    quoted = " ".join(f'"{each}"' for each in command)
    options = "console=ttyS0 loglevel=5 panic=-1 mitigations=off cryptomgr.notests"
    shared = "local,security_model=none,multidevs=remap"
    argv = (
        *(_QEMU, "-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot"),
        *("-machine", "q35", "-m", "2G", "-accel", "tcg", "-icount", "shift=0"),
        *("-cpu", "Westmere", "-device", "virtio-rng-pci"),
        *("-kernel", str(tree / f"boot/vmlinuz-{release}"), "-append", f"{options} -- {quoted}"),
        *("-initrd", str(_build_initramfs(tree, release))),
        *("-virtfs", f"{shared},mount_tag=outside,path=/,readonly=on"),
        *("-virtfs", f"{shared},mount_tag=results,path={RESULTS}"),
        *_nic_options(),
    )
    return GuestKernel(argv, _VIRTIO_LINK)


def _nic_options() -> Iterator[str]:
    for end in (1, 2):
        backends = {
            "virtio-net-pci": f"tap,ifname=tap{end},script=no,downscript=no",
            "e1000e": "hubport,hubid=1",
            "vmxnet3": "hubport,hubid=2",
        }
        for model, backend in backends.items():
            yield from ("-netdev", f"{backend},id={model}-{end}")
            yield from ("-device", f"{model},netdev={model}-{end},romfile=")


def _kernel_release() -> str | None:
    argv = ["apt-cache", "show", "--no-all-versions", _METAPACKAGE]
    record = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
    found = re.search(r"^Depends:.*\blinux-image-([^\s,]+)", record, re.MULTILINE)
    return found[1] if found else None


def _unpack(release: str) -> Path:
    tree = _STORE / release
    if not tree.exists():
        _STORE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_STORE) as work:
            download = ["apt-get", "-qq", "download", f"linux-image-{release}"]
            subprocess.run(download, cwd=work, check=True)
            fresh = Path(work, "tree")
            subprocess.run(["dpkg-deb", "-x", *Path(work).glob("*.deb"), fresh], check=True)
            if not (fresh / "lib").exists():  # since Debian 13
                (fresh / "lib").symlink_to("usr/lib")
            subprocess.run(["depmod", "--basedir", fresh, release], check=True)
            fresh.rename(tree)
    return tree.resolve()


def _build_initramfs(tree: Path, release: str) -> Path:
    busybox = static_busybox()
    assert busybox is not None
    query = ["modprobe", "-d", tree, "-S", release, "--show-depends", "--all", *_ROOT_MODULES]
    needed = re.findall(r"insmod (.+\.ko\S*)", subprocess.check_output(query, text=True))
    archive = tree / "initramfs"
    with tempfile.TemporaryDirectory() as work:
        shutil.copy(busybox, work)
        Path(shutil.copy(Path(__file__).with_name("init.sh"), Path(work, "init"))).chmod(0o755)
        for position, path in enumerate(dict.fromkeys(needed)):  # init loads them by their names
            with (lzma.open if path.endswith(".xz") else open)(path, "rb") as module:
                Path(work, f"{position:02}.ko").write_bytes(module.read())
        names = "\n".join(each.name for each in Path(work).iterdir()).encode()
        pack = [busybox, "cpio", "-o", "-H", "newc"]
        archive.write_bytes(subprocess.check_output(pack, input=names, cwd=work))
    return archive
