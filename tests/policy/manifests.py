"""Helpers that read manifests from memory, and list their pods and namespaces."""

from __future__ import annotations

from collections.abc import Mapping

from weftnet.policy.files.json_reader import CHUNK_LEN
from weftnet.policy.files.manifests import ManifestReader
from weftnet.policy.files.records import Manifests
from weftnet.policy.rules.labels import NAME_LABEL, Labels
from weftnet.policy.rules.model import Pod


def read_manifests(
    files: Mapping[str, bytes], *, namespace: str = "", base: Manifests | None = None
) -> Manifests:
    """Read files that are in memory, given by their names; see :class:`ManifestReader`.

    Raises:
        ConfigError: an object cannot be read; the message names file, line and field.
    """
    reader = ManifestReader(namespace, base)
    for file, content in files.items():
        starts = range(0, len(content), CHUNK_LEN)
        reader.read(file, (content[at : at + CHUNK_LEN] for at in starts))
    return reader.result()


def network_pods(found: Manifests) -> dict[str, Pod]:
    """Return the pods that policies apply to, by ``namespace/name``."""
    return {each.pod.key: each.pod for each in found.pods if each.has_network}


def all_namespaces(found: Manifests) -> dict[str, Labels]:
    """Return also the namespaces that objects lie in, with the label that the API server adds."""
    names = (key.namespace for key in found.objects if key.namespace)
    return {name: {NAME_LABEL: name} for name in names} | found.namespaces
