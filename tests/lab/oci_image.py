"""Functions that write a container image as an OCI layout in a tar file, without a build tool."""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

_MEDIA: Final = "application/vnd.oci.image"


def _add(archive: tarfile.TarFile, name: str, content: bytes, mode: int = 0o644) -> None:
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode = len(content), mode
    archive.addfile(entry, io.BytesIO(content))


def layer_of(files: Mapping[str, Path]) -> bytes:
    """Return a layer with these executable files, by their paths in the image."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        for name, file in files.items():
            _add(archive, name, file.read_bytes(), 0o755)
    return layer.getvalue()


def build_image(program: Path, name: str, target: Path) -> None:
    """Write an image named ``name`` that runs ``program`` to the file ``target``."""
    write_images([layer_of({"pause": program})], {name: {"Entrypoint": ["/pause"]}}, target)


def write_images(layers: Sequence[bytes], configs: Mapping[str, Any], target: Path) -> None:
    """Write images that share the same layers. ``configs`` maps each image's name to its config."""
    blobs: dict[str, bytes] = {}

    def blob(content: bytes, media: str) -> dict[str, Any]:
        digest = hashlib.sha256(content).hexdigest()
        blobs[digest] = content
        return {"mediaType": media, "digest": f"sha256:{digest}", "size": len(content)}

    stored = [blob(layer, f"{_MEDIA}.layer.v1.tar") for layer in layers]
    root = {"type": "layers", "diff_ids": [each["digest"] for each in stored]}
    entries = []
    for name, settings in configs.items():
        config = {"architecture": "amd64", "os": "linux", "config": settings, "rootfs": root}
        manifest = {
            "schemaVersion": 2,
            "mediaType": f"{_MEDIA}.manifest.v1+json",
            "config": blob(json.dumps(config).encode(), f"{_MEDIA}.config.v1+json"),
            "layers": stored,
        }
        entry = blob(json.dumps(manifest).encode(), f"{_MEDIA}.manifest.v1+json")
        entries.append(entry | {"annotations": {"io.containerd.image.name": name}})
    with tarfile.open(target, "w") as archive:
        _add(archive, "oci-layout", b'{"imageLayoutVersion":"1.0.0"}')
        index = {"schemaVersion": 2, "manifests": entries}
        _add(archive, "index.json", json.dumps(index).encode())
        for digest, content in blobs.items():
            _add(archive, f"blobs/sha256/{digest}", content)
