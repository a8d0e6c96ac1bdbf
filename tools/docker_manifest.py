"""Add ``manifest.json`` to an OCI archive of one image: tools/docker_manifest.py ARCHIVE NAME.

``docker load`` needs that file unless Docker keeps its images in containerd.
"""

from __future__ import annotations

import io
import json
import sys
import tarfile
from typing import Any


def _blob(descriptor: dict[str, str]) -> str:
    return "blobs/" + descriptor["digest"].replace(":", "/")


def _read(archive: tarfile.TarFile, name: str) -> Any:
    return json.load(archive.extractfile(name) or sys.exit(f"{name} is not a file"))


def main(path: str, name: str) -> None:
    """Append the file, which names the blobs that the archive has already."""
    with tarfile.open(path) as archive:
        (image,) = _read(archive, "index.json")["manifests"]
        manifest = _read(archive, _blob(image))
    layers = [_blob(each) for each in manifest["layers"]]
    text = json.dumps([{"Config": _blob(manifest["config"]), "RepoTags": [name], "Layers": layers}])
    entry = tarfile.TarInfo("manifest.json")
    entry.size = len(text)
    with tarfile.open(path, "a") as archive:
        archive.addfile(entry, io.BytesIO(text.encode()))


if __name__ == "__main__":
    main(*sys.argv[1:])
