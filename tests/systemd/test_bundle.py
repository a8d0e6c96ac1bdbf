"""Tests that the build in the deb, rpm and archive needs only RHEL 9's C library from a host."""

from __future__ import annotations

import json
import re
import shutil
import ssl
import subprocess
import tarfile
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from tests.delivery.support import check_installation, head, locked, run
from tests.systemd import roots
from tests.tree import ROOT
from weftnet.base.version import VERSION

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("bundle"),
    pytest.mark.skipif(
        shutil.which("rpm") is None or not (ROOT / "build/rhel9/.weft-packages").exists(),
        reason="needs rpm and AlmaLinux's C library; run make test SUITE=package",
    ),
]

HOME = Path("/usr/lib/weftnet")
GLIBC = ("ld-linux*", "libc.so.6", "libdl.*", "libm.so.6", "libpthread.*", "librt.*", "libutil.*")
OPEN_POLICY = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: open, namespace: shop}
spec: {podSelector: {}, ingress: [{}]}
"""
#: Imports each module of the product, and loads each shared library.
LOAD_ALL = """
import ctypes, importlib, os, pathlib, sys, weftnet
top = pathlib.Path(weftnet.__path__[0])
for path in top.rglob("*.py"):
    parts = path.relative_to(top.parent).with_suffix("").parts
    if parts[-1] not in ("__main__", "__init__", "build"):
        importlib.import_module(".".join(parts))
for path in pathlib.Path(sys.prefix).rglob("*.so"):
    ctypes.CDLL(path)
print(os.confstr("CS_GNU_LIBC_VERSION"))
"""


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a root with the rpm, AlmaLinux 9's C library, and a shell for the rpm's scripts."""
    root = tmp_path_factory.mktemp("root")
    for directory in ("usr/bin", "usr/lib64", "dev"):
        (root / directory).mkdir(parents=True)
    (root / "bin").symlink_to("usr/bin")
    for name in ("lib", "lib64"):
        (root / name).symlink_to("usr/lib64")
    (libraries,) = ROOT.glob("build/rhel9/*/sysroot/lib64")
    for pattern in GLIBC:
        for library in libraries.glob(pattern):
            shutil.copy(library, root / "lib64")
    busybox = next(ROOT.glob("build/packages/busybox-static/**/bin/busybox"))
    for name in ("sh", "cat", "env"):
        shutil.copy(busybox, root / "bin" / name)
    run("rpm", "--root", root, "--install", "--nodeps", roots.package("rpm"))
    return root


def inside(root: Path, *argv: str | Path) -> str:
    """Run a command in a root. The loader needs /proc for the interpreter's RPATH."""
    (root / "proc").mkdir(exist_ok=True)
    script = 'mount --rbind /proc "$0/proc"; mount --rbind /dev "$0/dev"; exec chroot "$0" "$@"'
    return run("unshare", "--mount", "sh", "-ec", script, root, *argv)


def test_it_runs_in_an_empty_root(root: Path) -> None:
    check_installation(lambda *argv: inside(root, *argv), HOME, head())
    assert inside(root, "/usr/bin/weft", "version").startswith(f"weft {VERSION}")
    assert inside(root, HOME / "bin/python", "-c", LOAD_ALL) == "glibc 2.34\n"


def test_no_file_needs_a_newer_glibc_than_declared(root: Path) -> None:
    files = [path for path in root.glob("usr/lib/**/*") if path.is_file()]
    programs = [path for path in files if path.read_bytes().startswith(b"\x7fELF")]
    assert {"python", "weft-cni", "libcrypto.so.3"} <= {path.name for path in programs}
    symbols = run("readelf", "--version-info", *programs)
    assert max(map(int, re.findall(r"Name: GLIBC_2\.(\d+)", symbols))) <= 34
    required = run("rpm", "--query", "--requires", "--package", roots.package("rpm")).splitlines()
    assert {each for each in required if "rpmlib" not in each} <= {
        "glibc >= 2.34",
        "nftables",
        "/bin/sh",
    }
    depends = run("dpkg-deb", "--field", roots.package(), "Depends")
    assert depends == "libc6 (>= 2.34), nftables\n"


def test_the_rpm_owns_no_directory_of_the_system() -> None:
    """Such a directory would conflict with the package "filesystem", which has other modes."""
    owned = run("rpm", "--query", "--list", "--package", roots.package("rpm")).splitlines()
    assert {"/etc/weft", str(HOME), "/usr/share/zsh/site-functions/_weft"} <= set(owned)
    assert {"/usr", "/usr/bin", "/usr/lib", "/usr/libexec", "/usr/share/man/man1"}.isdisjoint(owned)


def test_packages_of_roots_own_python_are_ignored(root: Path) -> None:
    (version,) = (path.name for path in root.glob("usr/lib/weftnet/lib/python3*"))
    (site := root / "root/.local/lib" / version / "site-packages").mkdir(parents=True)
    (site / "typer.py").write_text("raise SystemExit('not ours')")
    assert "--detach" in inside(root, "env", "HOME=/root", "/usr/bin/weft", "launch", "--help")


def test_it_trusts_the_hosts_certificate_authorities(root: Path) -> None:
    """A kubeconfig without an authority relies on them."""
    script = """
from weftnet.kube_api.api import Credentials, Server
server = Server("api", 443, given=Credentials("", "", None, b"", ""))
print(server.tls_context().cert_store_stats()["x509_ca"])
"""
    count = ("env", "-i", HOME / "bin/python", "-c", script)
    assert inside(root, *count) == "0\n"
    (bundle := root / "etc/pki/ca-trust/extracted/pem").mkdir(parents=True)
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", bundle / "tls-ca-bundle.pem")
    assert int(inside(root, *count)) > 0


def test_a_download_trusts_the_hosts_certificate_authorities(root: Path, tmp_path: Path) -> None:
    key, certificate = tmp_path / "key.pem", root / "etc/ssl/ca-bundle.pem"
    certificate.parent.mkdir(parents=True, exist_ok=True)
    run(
        *("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=server"),
        *("-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate),
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    (tmp_path / "policy.yaml").write_text(OPEN_POLICY)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        url = f"https://127.0.0.1:{server.server_port}/policy.yaml"
        explain = ("policy", "explain", "--file", url, "shop/app=web", "shop/app=db", "5432")
        try:
            assert "allowed" in inside(root, "env", "-i", "/usr/bin/weft", *explain)
        finally:
            server.shutdown()
            certificate.unlink()


def test_no_file_names_the_place_of_the_build(root: Path) -> None:
    found = subprocess.run(["grep", "-rlF", f"{ROOT}/", root], capture_output=True, check=False)
    assert found.stdout == b""


@pytest.mark.daily
@pytest.mark.parametrize("kind", ["deb", "rpm", "archive"])
def test_bill_of_materials_and_licences(kind: str, root: Path, tmp_path: Path) -> None:
    file = roots.package(kind)
    run(ROOT / "build/tools/bin/python", ROOT / "tools/sbom.py", tmp_path, file)
    parts = json.loads((tmp_path / f"{file.name}.cdx.json").read_text())["components"]

    def listed(origin: str) -> dict[str, str]:
        return {p["name"]: p["version"] for p in parts if p["purl"].startswith(f"pkg:{origin}/")}

    assert listed("pypi").items() <= (locked("run") | {"weftnet": VERSION}).items()
    assert len(listed("pypi")) == len(list(root.glob("usr/lib/weftnet/**/site-packages/*-info")))
    assert listed("deb").keys() >= {"libc6-dev", "libsodium23"}
    conda = listed("conda")
    assert conda.keys() >= {"python", "openssl", "libsqlite", "libstdcxx"}
    assert inside(root, HOME / "bin/python", "-V") == f"Python {conda['python']}\n"
    with tarfile.open(tmp_path / f"{file.name}.licenses.tar.gz") as archive:
        directories = {name.split("/")[1] for name in archive.getnames()}
    assert conda.keys() - directories == {"libsqlite"}  # which is in the public domain
