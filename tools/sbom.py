"""List the contents of release files: ``python tools/sbom.py DIRECTORY FILE...``.

For each FILE, the tool writes two files to DIRECTORY. ``FILE.cdx.json`` is a software bill of
materials in the CycloneDX format, and ``FILE.licenses.tar.gz`` has the licence files. Both are
derived from the release file itself, not from the recipe that built it. Code that is compiled into
a dependency's wheel is not listed separately from that dependency.
"""

from __future__ import annotations

import email
import hashlib
import io
import json
import re
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from email.message import Message
from pathlib import Path
from typing import IO, Final

from cyclonedx.contrib.license.factories import LicenseFactory
from cyclonedx.model import HashAlgorithm, HashType
from cyclonedx.model.bom import Bom
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.output.json import JsonV1Dot6
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packageurl import PackageURL

_PYTHON: Final = re.compile(r"(.*/site-packages/)?[^/]+\.dist-info/METADATA")
#: dpkg's own lists, and the one that tools/licenses.sh writes.
_DEBIAN: Final = re.compile(r"var/lib/dpkg/status|.*/licenses/bundled/packages")
#: The list that tools/runtime.py writes.
_CONDA: Final = re.compile(r"(.*/lib/weftnet|opt/weft)/licenses/conda\.json")
_LICENCE: Final = re.compile(
    r".*\.dist-info/(licenses/.+|(LICEN[CS]E|COPYING|NOTICE)[^/]*)"
    r"|(.*/lib/weftnet|opt/weft)/licenses/.+"
    r"|usr/share/(doc/[^/]+/copyright|doc/cni-plugins/.+|common-licenses/.+)"
)
#: Go programs. The linker writes the versions of Go and of all modules into them.
_GO: Final = re.compile(r"usr/lib/cni/[^/]+")
_GO_MODULE: Final = re.compile(rb"^(?:mod|dep)\t(\S+)/([^/\s]+)\t(v\S+)\th1:", re.MULTILINE)
_GO_RELEASE: Final = re.compile(rb"\xff Go buildinf:.{19}go([\d.]+)", re.DOTALL)
_LICENCE_NAME_MAX_LEN: Final = 100

Files = dict[str, bytes]


def _is_wanted(name: str) -> bool:
    return any(pattern.fullmatch(name) for pattern in (_PYTHON, _DEBIAN, _GO, _LICENCE))


def _of_tar(stream: IO[bytes]) -> Files:
    found = {}
    with tarfile.open(fileobj=stream) as archive:
        for member in archive:
            name = member.name.removeprefix("./")
            if member.isfile() and _is_wanted(name):
                found[name] = _member(archive, member.name)
    return found


def _member(archive: tarfile.TarFile, name: str) -> bytes:
    stream = archive.extractfile(name)
    assert stream is not None
    return stream.read()


def _of_image(path: Path) -> Files:
    """Read an OCI archive whose layers only add files, as those of the Containerfile do."""
    found: Files = {}
    with tarfile.open(path) as archive:

        def blob(entry: dict[str, str]) -> bytes:
            return _member(archive, f"blobs/{entry['digest'].replace(':', '/')}")

        (image,) = json.loads(_member(archive, "index.json"))["manifests"]
        for layer in json.loads(blob(image))["layers"]:
            found |= _of_tar(io.BytesIO(blob(layer)))
    return found


def _records(path: Path) -> Files:
    """Return the metadata and licence files inside a delivered file, by their paths."""
    match path.suffix:
        case ".whl":
            with zipfile.ZipFile(path) as wheel:
                return {name: wheel.read(name) for name in wheel.namelist() if _is_wanted(name)}
        case ".deb":
            content = subprocess.check_output(["dpkg-deb", "--fsys-tarfile", path])
            return _of_tar(io.BytesIO(content))
        case ".rpm":
            content = subprocess.check_output(["rpm2archive", "-"], input=path.read_bytes())
            return _of_tar(io.BytesIO(content))
        case ".gz":
            return _of_tar(io.BytesIO(path.read_bytes()))
        case ".tar":
            return _of_image(path)
    sys.exit(f"sbom: {path} is no wheel, package, archive or image")


def _library(url: PackageURL, licence: str = "") -> Component:
    return Component(
        type=ComponentType.LIBRARY,
        name=url.name,
        version=url.version,
        purl=url,
        bom_ref=url.to_string(),
        licenses=[LicenseFactory().make_from_string(licence)] if licence else [],
    )


def _licence_of(metadata: Message) -> str:
    """Return the licence of a Python package; older ones have it as a classifier, or in full."""
    named = [metadata.get("License-Expression", ""), metadata.get("License", "")]
    named += [
        each.rpartition(" :: ")[2]
        for each in metadata.get_all("Classifier", [])
        if each.startswith("License ::")
    ]
    return next((each for each in named if 0 < len(each) < _LICENCE_NAME_MAX_LEN), "")


def _components(files: Files) -> Iterator[Component]:
    for name, content in files.items():
        if _PYTHON.fullmatch(name):
            fields = email.message_from_string(content.decode())
            url = PackageURL("pypi", None, fields["Name"], fields["Version"])
            yield _library(url, _licence_of(fields))
        elif _GO.fullmatch(name):
            (release,) = _GO_RELEASE.findall(content)
            yield _library(PackageURL("golang", None, "stdlib", release.decode()))
            for module in _GO_MODULE.findall(content):
                yield _library(PackageURL("golang", *(part.decode() for part in module)))
        elif _CONDA.fullmatch(name):
            for each in json.loads(content):
                where = {"build": each["build"], "channel": "conda-forge"}
                url = PackageURL("conda", None, each["name"], each["version"], where)
                yield _library(url, each["license"])
        elif _DEBIAN.fullmatch(name):
            for stanza in content.decode().strip().split("\n\n"):
                fields = email.message_from_string(stanza)
                if fields.get("Status", " installed").endswith(" installed"):
                    where = {"arch": fields["Architecture"]}
                    url = PackageURL("deb", "debian", fields["Package"], fields["Version"], where)
                    yield _library(url)


def _bill(path: Path, files: Files) -> str:
    """Return the bill of materials of a delivered file."""
    parts = list({each.bom_ref.value: each for each in _components(files)}.values())
    (ours,) = (each for each in parts if each.name == "weftnet")
    whole = Component(
        type=ComponentType.CONTAINER if path.suffix == ".tar" else ComponentType.APPLICATION,
        name=path.name,
        version=ours.version,
        bom_ref=path.name,
        hashes=[
            HashType(
                alg=HashAlgorithm.SHA_256, content=hashlib.sha256(path.read_bytes()).hexdigest()
            )
        ],
    )
    bom = Bom(components=parts)
    bom.metadata.component = whole
    bom.register_dependency(whole, parts)
    text: str = JsonV1Dot6(bom).output_as_string(indent=1)
    if error := JsonStrictValidator(SchemaVersion.V1_6).validate_str(text):
        sys.exit(f"sbom: the bill of {path} is not valid CycloneDX: {error}")
    return text


def main(directory: Path, paths: list[Path]) -> None:
    """Write the bill of materials and the licences of each file."""
    for path in paths:
        files = _records(path)
        (directory / f"{path.name}.cdx.json").write_text(_bill(path, files), encoding="utf-8")
        with tarfile.open(directory / f"{path.name}.licenses.tar.gz", "w:gz") as archive:
            for name in sorted(filter(_LICENCE.fullmatch, files)):
                short = re.sub(r".*(site-packages|lib/weftnet/licenses)/", "", name)
                entry = tarfile.TarInfo(f"licenses/{short}")
                entry.size = len(files[name])
                archive.addfile(entry, io.BytesIO(files[name]))


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit("usage: tools/sbom.py DIRECTORY FILE...")
    main(Path(sys.argv[1]), [Path(each) for each in sys.argv[2:]])
