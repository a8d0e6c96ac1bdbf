"""Builders of the hosts' root directories: a minimal Debian, and layers that apt installs on it.

A layer takes minutes to build, so it is kept: below build/ if it contains our package, and
otherwise in the user's cache. Several test processes may request the same layer at once.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path

from tests.cache import cached
from tests.tree import ROOT

_DIRECTORY = ROOT / "build" / "systemd"
#: Debian 12 and 13.
OLDER, NEWER = "bookworm", "trixie"
_PACKAGES = ("systemd-sysv", "dbus", "iproute2", "iputils-ping", "ca-certificates")
#: What the guides' examples and their checks use besides Weftnet.
_TOOLS = (
    "busybox-static containerd containernetworking-plugins curl ethtool iperf3 iptables "
    "openssh-client openssh-server podman runc sudo"
)
_OF_SERVERS = "apt-utils cloud-init curl openssh-server python3-apt sudo"
#: Run ``$SCRIPT`` in a new layer, with this machine's network. No service starts meanwhile.
_IN_LAYER = """
set -e
mount -t overlay overlay -o "lowerdir=$LOWER,upperdir=$NEW/upper,workdir=$NEW/work" "$NEW/root"
mount -t proc proc "$NEW/root/proc"
mount -t tmpfs tmpfs "$NEW/root/mnt"
cp "$PACKAGE" "$NEW/root/mnt/"
printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin "$NEW/root/usr/sbin/policy-rc.d"
chroot "$NEW/root" sh -ec "$SCRIPT"
rm "$NEW/root/usr/sbin/policy-rc.d"
"""
_APT = "apt-get -qq -y -o Dpkg::Options::=--force-unsafe-io"


@cache
def package(kind: str = "deb") -> Path:
    """Return the deb, rpm or archive of this tree, which is built if the tree has changed."""
    return ROOT / _run(["tools/package.sh", kind], {}).strip()


def debian(release: str = OLDER) -> Path:
    """Return the root directory of a bare Debian with systemd."""
    root = _DIRECTORY / release
    with _locked(release):
        if not root.exists():
            new = root.with_suffix(".new")
            shutil.rmtree(new, ignore_errors=True)
            _run(["tools/bare-root.sh", str(new), release, *_PACKAGES], {})
            new.rename(root)
    return root


def installed(release: str) -> str:
    """Return the layers of a Debian with the package alone, for an overlay mount."""
    return _with_package(f"installed-{release}", str(debian(release)))


@cache
def equipped() -> str:
    """Return the layers of a Debian with the package and the programs that the guides name."""
    return _with_package("equipped", _with_tools())


@cache
def with_docker() -> str:
    """Return the layers of ``equipped`` with Docker, which starts at boot, and Redis."""
    script = f"""
        {_APT} update; {_APT} install --no-install-recommends docker.io redis-server
        command -v docker || {_APT} install --no-install-recommends docker-cli  # since Debian 13
        systemctl disable redis-server
    """
    return _with_package("docker", _cached_layer(_with_tools(), script))


def workstation() -> str:
    """Return the layers of a Debian with the package and systemd-resolved, and no runtime."""
    # systemd-resolved replaces resolv.conf, so apt could not download in a layer above it.
    return _with_package("workstation", str(debian()), "curl systemd-resolved")


def with_programs(names: str) -> str:
    """Return the layers of a Debian with these packages of its own, and without ours."""
    script = f"""
        {_APT} update; {_APT} install --no-install-recommends {names}
        systemctl enable systemd-networkd
    """
    return _cached_layer(str(debian()), script)


def with_ansible() -> str:
    """Return the layers of a Debian with Ansible."""
    return with_programs("ansible-core openssh-client")


def server() -> str:
    """Return the layers of a Debian as a provider delivers it, without our package.

    It has SSH, and cloud-init, which reads only a seed on the disk. Hosts reach no mirror, so
    apt's only source is a directory with what our package depends on.
    """
    script = f"""
        {_APT} update; {_APT} install --no-install-recommends {_OF_SERVERS}
        systemctl enable systemd-networkd
        printf '%s\\n' 'datasource_list: [NoCloud]' 'apt: {{preserve_sources_list: true}}' \
            'locale: false' >/etc/cloud/cloud.cfg.d/99-seed.cfg
        mkdir -p /srv/mirror/partial
        {_APT} install --download-only -o Dir::Cache::archives=/srv/mirror nftables
        cd /srv/mirror; apt-ftparchive packages . >Packages
        rm -rf /etc/apt/sources.list.d/* /var/lib/apt/lists/*
        echo 'deb [trusted=yes] file:/srv/mirror ./' >/etc/apt/sources.list
    """
    return _cached_layer(str(debian()), script)


def _with_tools() -> str:
    script = f"""
        {_APT} update; {_APT} install --no-install-recommends {_TOOLS} nftables
        systemctl disable containerd podman-restart ssh
    """
    return _cached_layer(str(debian()), script)


def _cached_layer(lower: str, script: str) -> str:
    """Return ``lower`` with a layer that ``script`` has made, without our package."""
    # dpkg's log has times, so the layer is made again whenever the layer below is
    below = hashlib.sha256(Path(lower.partition(":")[0], "var/log/dpkg.log").read_bytes())
    fill = partial(_make_layer, lower, script, Path(os.devnull))
    return f"{cached('layer', below.hexdigest() + script, fill)}/upper:{lower}"


def _with_package(kind: str, lower: str, others: str = "") -> str:
    """Return ``lower`` with a layer in which apt has installed our package, and ``others``."""
    script = f"{_APT} update; {_APT} install /mnt/*.deb {others}; systemctl enable systemd-networkd"
    digest = hashlib.sha256(f"{lower}{script}".encode() + package().read_bytes()).hexdigest()
    layer = _DIRECTORY / f"{kind}-{digest[:16]}"
    with _locked(kind):
        if not layer.exists():
            for old in _DIRECTORY.glob(f"{kind}-*"):
                shutil.rmtree(old)
            new = layer.with_suffix(".new")
            _make_layer(lower, script, package(), new)
            new.rename(layer)
    return f"{layer}/upper:{lower}"


def _make_layer(lower: str, script: str, file: Path, new: Path) -> None:
    """Run ``script``, which finds ``file`` in /mnt, and keep its changes in ``new``."""
    for part in ("upper", "work", "root"):
        (new / part).mkdir(parents=True)
    names = {"LOWER": lower, "NEW": str(new), "PACKAGE": str(file), "SCRIPT": script}
    _run(["unshare", "--mount", "--propagation", "private", "sh", "-c", _IN_LAYER], names)


@contextmanager
def _locked(name: str) -> Iterator[None]:
    _DIRECTORY.mkdir(parents=True, exist_ok=True)
    with (_DIRECTORY / f".{name}.lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _run(argv: list[str], environ: dict[str, str]) -> str:
    done = subprocess.run(
        argv,
        cwd=ROOT,
        env=os.environ | {"DEBIAN_FRONTEND": "noninteractive"} | environ,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{argv[0]}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout
