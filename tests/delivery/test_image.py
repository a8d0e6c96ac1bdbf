"""Tests of the image that ``make image`` builds, run by podman.

tests/kubernetes runs the image in a cluster.
"""

from __future__ import annotations

import json
import shutil
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.delivery.support import check_installation, head, locked, run
from tests.tree import ROOT
from weftnet.base.version import VERSION

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("image"),
]

NAME = f"localhost/weftnet:{VERSION}"
RUN = ("run", "--rm", "--network=none", "--ulimit=nofile=1024:1024", "--ulimit=nproc=1000:1000")
Podman = Callable[..., str]


@pytest.fixture(scope="module")
def podman(image: Path) -> Iterator[Podman]:
    """Return a podman that has only this image, and whose mounts end with each command."""
    store = tempfile.mkdtemp()  # podman takes 50 characters, fewer than pytest's paths may have
    script = 'source tools/common.sh; podman_in "$@"'

    def command(*words: str | Path) -> str:
        return run("unshare", "--mount", "bash", "-c", script, "-", store, *words, cwd=ROOT)

    command("load", "--input", image)
    yield command
    command("rmi", "--all", "--force")
    shutil.rmtree(store)


def test_name_and_labels_follow_the_version(podman: Podman) -> None:
    (found,) = json.loads(podman("image", "inspect", NAME))
    assert found["Labels"]["org.opencontainers.image.version"] == VERSION
    assert found["Labels"]["org.opencontainers.image.revision"] == head()


def test_it_is_a_whole_installation(podman: Podman) -> None:
    def inside(program: str | Path, *words: str) -> str:
        return podman(*RUN, f"--entrypoint={program}", NAME, *words)

    check_installation(inside, Path("/opt/weft"), head())


def test_a_node_runs_in_it(podman: Podman) -> None:
    script = """
        weft launch --detach >&2
        weft expose -h gate
        until weft dns-lookup gate.weave.local 2>&1 | head -n 1 | grep '^[0-9]'; do sleep 0.2; done
        weft stop >&2
    """
    rights = ("--cap-add=NET_ADMIN,NET_RAW,SYS_ADMIN", "--security-opt=unmask=/proc/sys")
    argv = (*RUN, *rights, "--device=/dev/net/tun", "--timeout=200", "--entrypoint=sh", NAME)
    exposed, resolved = podman(*argv, "-ec", script).split()
    assert exposed == resolved


def test_bill_of_materials_and_licences(image: Path, wheel: Path, tmp_path: Path) -> None:
    run(ROOT / "build/tools/bin/python", ROOT / "tools/sbom.py", tmp_path, image, wheel)

    def listed(file: Path, kind: str) -> dict[str, str]:
        bill = json.loads((tmp_path / f"{file.name}.cdx.json").read_text())
        parts = [each for each in bill["components"] if each["purl"].startswith(f"pkg:{kind}/")]
        return {each["name"]: each["version"] for each in parts}

    assert listed(wheel, "pypi") == {"weftnet": VERSION}
    assert listed(wheel, "deb").keys() >= {"libc6-dev", "libsodium23"}
    assert listed(image, "pypi") == locked("run") | {"weftnet": VERSION}
    debian = listed(image, "deb").keys()
    assert debian >= {"libsodium23", "nftables"}
    assert listed(image, "conda").keys() >= {"openssl", "python"}
    assert not debian & {"apt", "gcc", "perl-base"}

    with tarfile.open(tmp_path / f"{image.name}.licenses.tar.gz") as archive:
        names = archive.getnames()
    go = listed(image, "golang")
    assert go.keys() >= {"stdlib", "plugins", "cni", "netlink"}
    for name in go:
        assert any("/cni-plugins/" in each and f"/{name}/LICENSE" in each for each in names), name
    directories = {name.split("/")[1].lower() for name in names}
    for name, version in listed(image, "pypi").items():
        assert f"{name.replace('-', '_')}-{version}.dist-info" in directories


def test_every_debian_package_has_its_licence(podman: Podman) -> None:
    script = """
        for name in $(dpkg-query -W -f '${Package} '); do
            test -s /usr/share/doc/$name/copyright && echo has || echo $name
        done
    """
    assert set(podman(*RUN, "--entrypoint=sh", NAME, "-ec", script).split()) == {"has"}


def test_compose_override(podman: Podman) -> None:
    found = podman(*RUN, "--entrypoint=cat", NAME, "/usr/share/weftnet/compose.yaml")
    assert found.strip() == (ROOT / "deploy/compose/compose.yaml").read_text().strip()
