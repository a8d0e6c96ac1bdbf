"""Loads the cluster for ``weft policy explain`` and ``matrix``, from files or from the node."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Network

import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.options.common import DEFAULT_RANGE
from weftnet.policy.files.records import Manifests
from weftnet.policy.files.sources import STDIN, is_manifest_path, load_manifests
from weftnet.policy.queries.cluster import Cluster, decode_cluster
from weftnet.policy.queries.explain import explain
from weftnet.policy.queries.explanation import Explanation
from weftnet.policy.queries.parties import DEFAULT_NAMESPACE, check_namespace
from weftnet.policy.rules.modes import Modes

#: The time-out is long, because the node may first have to list all pods of a large cluster.
_TIMEOUT_S = 300.0
_NOT_UNDERSTOOD = "the node's response is not understood; use the weft of the node's release"


class Sources(msgspec.Struct):
    """The options that select a query's input: ``files``, or else the node at ``http_addr``."""

    http_addr: str
    files: list[str]
    recursive: bool
    namespace: str
    pod_range: str
    audit: bool
    own_node: bool = False
    prefix: str = ""
    ip_families: str = ""

    def __post_init__(self) -> None:
        check_namespace(self.namespace or DEFAULT_NAMESPACE)
        for option, value in (
            ("--ipalloc-range", self.pod_range),
            ("--ipalloc-range6", self.prefix),
            ("--ip-families", self.ip_families),
            ("--policy-audit", self.audit),
            ("--policy-own-node", self.own_node),
        ):
            if value and not self.files:
                raise ConfigError(f"{option}: it needs --file; a node knows its own settings")

    def take_files(self, words: Sequence[str], change: list[str] | None = None) -> list[str]:
        """Move manifest paths from ``words`` to ``change`` or ``files``; return the other words.

        A shell expands ``-f app/*.yaml`` into one value of the option and further
        positional arguments.
        """
        paths = [each for each in words if (self.files or change) and is_manifest_path(each)]
        if paths and self.files and change:
            raise ConfigError(f"{paths[0]}: write --file or --change before each file")
        (change or self.files).extend(paths)
        return [each for each in words if each not in paths]

    def explain(self, source: str, destination: str = "", port: str = "") -> Explanation:
        """Explain a connection, or the policies of a pod."""
        if self.files:
            return explain(self.cluster(), source, destination, port, self.namespace)
        names = ("source", "destination", "port", "namespace")
        fields = zip(names, (source, destination, port, self.namespace), strict=True)
        query = [(name, word) for name, word in fields if word]
        response = client.check(
            client.get(self.http_addr, "/policy/explain", client.JSON, query, _TIMEOUT_S)
        )
        try:
            return msgspec.json.decode(response.content, type=Explanation)
        except msgspec.DecodeError as err:
            raise ConfigError(_NOT_UNDERSTOOD) from err

    def cluster(self) -> Cluster:
        """Return the cluster. Raises ConfigError if the files have no policy, a likely mistake."""
        found = self._read()
        if self.files and not found.policies:
            raise ConfigError(
                "; ".join((f"{found.origin}: there is no NetworkPolicy in it", *found.notes))
            )
        return found

    def changed(self, paths: Sequence[str], *, prune: bool) -> tuple[Cluster, Cluster]:
        """Return the cluster before and after these files are applied."""
        if STDIN in paths and STDIN in self.files:
            raise ConfigError("--change: standard input is already taken by --file")
        before = self._read()
        return before, before.applied(self._load(paths), prune=prune)

    def _read(self) -> Cluster:
        if self.files:
            first, *others = self.files
            # Do not name a URL in messages, because it may contain an access token.
            origin = "the input" if others or first == STDIN or "://" in first else first
            modes = Modes(audit=self.audit, own_node=self.own_node)
            plan = parse_plan(self.prefix, self.ip_families)
            empty = Cluster(origin, self._range(), modes=modes).with_plan(plan)
            return empty.applied(self._load(self.files))
        response = client.check(
            client.get(self.http_addr, "/policy/state", client.JSON, (), _TIMEOUT_S)
        )
        try:
            return decode_cluster(response.content)
        except msgspec.DecodeError as err:
            raise ConfigError(_NOT_UNDERSTOOD) from err

    def _range(self) -> str:
        try:
            return str(IPv4Network(self.pod_range or DEFAULT_RANGE, strict=False))
        except ValueError as err:
            raise ConfigError(f"--ipalloc-range: {err}; write it as {DEFAULT_RANGE}") from err

    def _load(self, paths: Sequence[str]) -> Manifests:
        found = load_manifests(paths, recursive=self.recursive, namespace=self.namespace)
        if not found.defaulted or self.namespace:
            return found
        note = "objects without a namespace were put into default; --namespace sets another"
        return replace(found, notes=[*found.notes, note])
