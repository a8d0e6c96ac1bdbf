"""Builder of the images that the upstream suites use, because the lab cannot reach a registry.

The images have the names that the suites expect. All contain the same files: a small Debian, and
the programs that ``tools/kubernetes.sh suites`` has built.
"""

from __future__ import annotations

import re
import subprocess
import tempfile
from pathlib import Path

from tests.lab.kubernetes import programs
from tests.lab.oci_image import layer_of, write_images

STORE = programs.DIRECTORY.parent
POLICY_MODULE = STORE / "network-policy-api"
PACKAGES = ("bind9-dnsutils", "curl", "iproute2", "iptables", "netcat-openbsd", "socat", "wget")
#: Entry point and arguments by the last part of an image's name.
COMMANDS = {
    "agnhost": (["/agnhost"], ["pause"]),
    "busybox": ([], ["sh"]),
    "coredns": (["/coredns"], []),
    "distroless-iptables": ([], ["sh"]),
    "glibc-dns-testing": ([], ["sh"]),
    "nginx": ([], ["/agnhost", "netexec", "--http-port=80"]),
    "pause": (["/agnhost", "pause"], []),
    "regression-issue-74839": (["/regression-issue-74839"], []),
}


def write(directory: Path) -> Path:
    """Write all images to one archive in ``directory``; return its path."""
    front = directory / "agnhost"
    subprocess.run(
        ["gcc", "-O2", "-static", "-o", front, Path(__file__).with_name("sctp.c")], check=True
    )
    files = {name: programs.DIRECTORY / name for name in ("coredns", "regression-issue-74839")}
    files |= {"agnhost": front, "agnhost-2": programs.DIRECTORY / "agnhost"}
    porter = STORE / "kubernetes/test/images/agnhost/porter"
    files |= {path.name: path for path in porter.glob("localhost.*")}
    configs = {}
    for name in _names():
        if command := COMMANDS.get(name.rpartition("/")[2].partition(":")[0]):
            path = "PATH=/usr/sbin:/usr/bin:/sbin:/bin"
            configs[name] = {"Entrypoint": command[0], "Cmd": command[1], "Env": [path]}
    write_images([_debian(), layer_of(files)], configs, directory / "images.tar")
    return directory / "images.tar"


def _names() -> list[str]:
    listed = subprocess.check_output([programs.DIRECTORY / "e2e.test", "--list-images"], text=True)
    pods = (POLICY_MODULE / "conformance/base/manifests.yaml").read_text(encoding="utf-8")
    return [*listed.split(), *re.findall(r"image: (\S+)", pods), "localhost/coredns:1"]


def _debian() -> bytes:
    kept = STORE / "debian.tar"
    if not kept.exists():
        with tempfile.TemporaryDirectory(dir=STORE) as directory:
            root, fresh = Path(directory, "root"), Path(directory, kept.name)
            script = programs.TREE / "tools/bare-root.sh"
            subprocess.run([script, root, "bookworm", *PACKAGES], check=True)
            unused = ("dev/*", "usr/share/doc", "usr/share/locale", "var/cache", "var/lib/apt")
            without = [f"--exclude=./{each}" for each in unused]
            subprocess.run(["tar", "-C", root, *without, "-cf", fresh, "."], check=True)
            fresh.rename(kept)
    return kept.read_bytes()
