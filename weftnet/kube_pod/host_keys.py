"""This module keeps a cluster's list of members and their host keys up to date.

It is the I/O shell of :mod:`weftnet.kube_pod.node_roster`, which explains the list. It watches the
API, stores a copy of the list, and reports the status. A node is *locked* if it accepts only peers
whose key is in the list.

A node's own key belongs to its state. The node makes a new key if its state is new, if its former
state was moved away as a copy of another host's, or if the key is damaged. While a new key cannot
be written to disk, the node keeps it in memory. That is enough, because the node publishes
whichever key it has in its Node's annotation.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Trigger
from weftnet.contract.members import MemberRecord, MemberRole, MembersView
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.membership.mesh_service import MeshService
from weftnet.crypto.host_key import PrivateKey
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.nodes import HOST_KEY, PATH, ClusterNode
from weftnet.kube_api.store import ApiSource, ApiStore
from weftnet.kube_api.watching import reflect
from weftnet.kube_pod.node_roster import OUTSIDE, Cached, Listed, Lock, NodeRoster
from weftnet.members import status
from weftnet.mesh import events
from weftnet.mesh.connection.key_handshake import Hello, Keyless
from weftnet.migration.take_over import has_taken_over
from weftnet.state import key_files
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import PasswordRecord
from weftnet.state.store import StateStore

#: The ConfigMap with the keys of hosts that are not Nodes. The pods may only read it.
OUTSIDE_HOSTS: Final = "weave-net-host-keys"
SETTING: Final = "kube_host_keys"
_POLL_S: Final = 1.0
#: Intervals between tests of the admission policy that lets a pod change only its own Node's key.
#: The first applies while the policy is missing, and the second while it is in place.
_CONFINEMENT_S: Final = scaled(60.0), 6 * 3600.0
_NO_TOKENS: Final = "the members of this network are the Nodes of a cluster; it takes no tokens"

log = logging.getLogger(__name__)


class _ConfigMap(msgspec.Struct):
    data: dict[str, str] | None = None


def _read_hosts(raw: msgspec.Raw) -> dict[str, str]:
    return msgspec.json.decode(raw, type=_ConfigMap).data or {}


class ClusterKeys:
    """The member list of a pod, or of an outside host. The constructor blocks.

    ``owners`` returns the peers that own addresses. Call :meth:`follow` before :meth:`run`.

    Raises:
        ConfigError: the key or the state cannot be read.
    """

    def __init__(
        self,
        mesh: MeshService,
        store: StateStore,
        db_prefix: str,
        owners: Callable[[], Collection[PeerName]],
    ) -> None:
        self._service, self._mesh, self._store, self._owners = mesh, mesh.node, store, owners
        has_password = mesh.node.options.password is not None
        self._key_file = KeyFiles(db_prefix).key
        cached = self._stored = _load(store)
        key = None if cached is None else _read_key(self._key_file)
        self._is_key_stored = key is not None
        if cached is None:
            is_new = store.is_new and not has_taken_over(store)
            was_open = not (has_password or PasswordRecord(db_prefix).exists())
            cached = Cached(Lock.LOCKED if is_new else Lock.UNLOCKED, was_open)
        key = key or PrivateKey.generate()
        self.roster = NodeRoster(key, cached, has_password=has_password)
        #: The text by which this host is listed.
        self.own = str(Listed(mesh.node.options.name, key.public))
        self._outside: ApiStore[dict[str, str]] | None = None
        self._is_following = self._is_unconfined = False
        #: The Nodes whose routers have no key.
        self._keyless: set[str] = set()
        self._has_changed = False
        self._urgent = Trigger()
        self._updates = Reconciler("follow the host keys", self._update, interval_s=self._poll_s)
        self._saving = Reconciler("store its host key", self._save)
        try:
            self._write(cached)
        except ConfigError:
            self._saving.request()
        mesh.set_roster(self.roster)
        mesh.signals.mesh_event.connect(self._refuse_token)

    def annotation(self) -> str:
        """Return the annotation for this host's Node: name, key, and whether the node is locked."""
        if not self._is_following and self._advance():  # the lock depends on the first Node list
            self._request_update()
        return f"{self.own} {self.roster.lock}"

    def follow(self, api: Api, nodes: NodeCache, namespace: str) -> None:
        """Follow this cluster's list. On a host that is not a Node, ``nodes.name`` is empty."""
        self._api, self._nodes, self._namespace = api, nodes, namespace
        path = f"/api/v1/namespaces/{namespace}/configmaps"
        self._outside = ApiStore(ApiSource(path, f"metadata.name={OUTSIDE_HOSTS}"), _read_hosts)
        nodes.follow(self._node_changed)

    async def run(self) -> None:
        """Keep the list up to date until cancelled."""
        assert self._outside is not None
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(reflect, self._api, self._outside, self._outside_changed)
                tasks.start_soon(self._saving.run)
                if self._nodes.name:
                    tasks.start_soon(keep_running, "test its rights", self._test_confinement)
                await self._updates.run()
        finally:
            with suppress(ConfigError):
                self._write(self.roster.cached)

    def _request_update(self) -> None:
        self._has_changed = True
        self._updates.request()

    def _poll_s(self) -> float | None:
        return None if self._is_following and self.roster.lock is Lock.LOCKED else _POLL_S

    async def _update(self) -> None:
        self._has_changed |= self._advance()
        if self._has_changed:
            self._service.set_roster(self.roster)
            self._has_changed = False
            self._saving.request()

    # --- the list --------------------------------------------------------------------------------

    @property
    def _is_trusted(self) -> bool:
        """False while the Node list lacks this host's Node, as another cluster's list would."""
        return self._nodes.own is not None if self._nodes.name else self._nodes.is_synced

    def _node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        if self._is_following and self._is_trusted:
            if _key_fields(old) == _key_fields(new):
                return
            if new is not None:
                self._put(new)
            elif old is not None:
                self._remove(old.name)
        else:
            self._is_following = False
        self._request_update()

    def _put(self, node: ClusterNode) -> None:
        # A Node that was rolled back has a stale annotation, so ignore whether it says "locked".
        words = node.host_key.split()
        self.roster.put(node.name, " ".join(words[:2] if node.is_legacy else words))
        if node.peer:
            self.roster.returned(PeerName.parse(node.peer))
        if node.is_legacy or (node.peer and node.name not in self.roster.listed):
            self._keyless.add(node.name)
        else:
            self._keyless.discard(node.name)

    def _remove(self, source: str) -> None:
        if (gone := self.roster.listed.get(source)) is not None:
            log.info("host revoked", extra=kv(peer=gone.name, nick=source.removeprefix(OUTSIDE)))
        self.roster.remove(source)
        self._keyless.discard(source)
        self._urgent.set()

    def _outside_changed(self) -> None:
        assert self._outside is not None
        if not self._outside.synced:
            return
        hosts = {
            OUTSIDE + name: text
            for each in self._outside.items.values()
            for name, text in each.items()
        }
        for source in self.roster.sources(outside=True):
            if Listed.parse(hosts.get(source, "")) != self.roster.listed[source]:
                self._remove(source)
        for source, text in hosts.items():
            self.roster.put(source, text)
        self._request_update()

    def _advance(self) -> bool:
        """Read all Nodes if that is due, and lock or unlock; return True for a change."""
        roster, was_following = self.roster, self._is_following
        if not self._is_trusted:
            return False
        before = roster.lock
        if not was_following:
            self._keyless = set()
            for source in roster.sources(outside=False).difference(self._nodes.nodes):
                self._remove(source)
            for node in self._nodes.nodes.values():
                self._put(node)
            roster.adopt(keyless_nodes=bool(self._keyless))
            self._is_following = True
        if roster.lock is not Lock.LOCKED:
            roster.advance(bool(self._keyless or self._keyless_peers()), self._mesh.now())
        if roster.lock is not before:
            log.info("host keys", extra=kv(state=roster.lock))
            self._urgent.set()
        return roster.lock is not before or not was_following

    def _keyless_peers(self) -> set[PeerName]:
        # If another Node is already locked, ignore the owners in the IPAM ring. Those without a key
        # left before this node joined, and must not keep this node unlocked.
        owners = () if self.roster.has_locked_node else self._owners()
        names = {*self._mesh.peers.names(), *owners} - {self._mesh.options.name}
        return set(self.roster.without_keys(names))

    async def _save(self) -> None:
        """Store a revocation or a lock at once, and other changes at intervals."""
        self._urgent.clear()
        await run_in_thread(self._write, self.roster.cached)
        await self._urgent.wait(self._nodes.store_interval_s)

    def _write(self, cached: Cached) -> None:
        """Store a new key, and then the list. A stored list marks the key file as this node's."""
        if not self._is_key_stored:
            key_files.write(self._key_file, self.roster.key.to_pem())
            self._is_key_stored = True
        if cached != self._stored:
            self._store.set_or_defer(SETTING, msgspec.json.encode(cached).decode())
            self._stored = cached

    def _refuse_token(self, event: events.Event) -> None:
        if isinstance(event, events.JoinRequested):
            response = Hello(self._mesh.options.name.octets, refusal=_NO_TOKENS)
            self._mesh.respond_to_join(event.conn, response)

    async def _test_confinement(self) -> None:
        """Find out by a dry run whether this pod could replace the key of another Node."""
        while True:
            listed = self.roster.listed
            others = [
                name for name in self._nodes.nodes if name in listed and name != self._nodes.name
            ]
            pause_s = _CONFINEMENT_S[0]
            if others:
                node = random.choice(others)
                # use the Node's real key, in case a server ignores dryRun
                body = {"metadata": {"annotations": {HOST_KEY: f"{listed[node]} test"}}}
                try:
                    await self._api.request(
                        "PATCH",
                        f"{PATH}/{node}/status",
                        query={"dryRun": "All"},
                        body=body,
                        content_type="application/strategic-merge-patch+json",
                    )
                    self._is_unconfined = True
                except ApiError as err:
                    if HOST_KEY in str(err):
                        self._is_unconfined, pause_s = False, _CONFINEMENT_S[1]
            await anyio.sleep(max(pause_s, self._nodes.store_interval_s * 10))

    # --- status ----------------------------------------------------------------------------------

    def view(self) -> MembersView:
        """Return the list for status."""
        roster, reachable = self.roster, self._mesh.peers.reachable()

        def row(source: str, host: Listed, role: MemberRole) -> MemberRecord:
            is_reachable = role is MemberRole.MEMBER and host.name in reachable
            return MemberRecord(
                str(host.name), source.removeprefix(OUTSIDE), host.key.hex(), role, is_reachable
            )

        rows = [row(source, host, MemberRole.MEMBER) for source, host in roster.listed.items()]
        rows += (row(source, host, MemberRole.REVOKED) for source, host in roster.former.values())
        is_locked = roster.keyless is Keyless.NONE
        if not is_locked:
            rows += (
                MemberRecord(
                    str(name),
                    status.nick_of(self._mesh, name),
                    "",
                    MemberRole.KEYLESS,
                    name in reachable,
                )
                for name in self._keyless_peers()
            )
        return MembersView("", is_locked, roster.key.public.hex(), status.in_order(rows))

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings about the lock, this host's place in the list, and the cluster."""
        found = []
        if self.roster.keyless is not Keyless.NONE:
            found.append(self._unlocked())
        if not self._nodes.name and not self._mesh.is_member:
            entry = f'{{"data":{{"{self._mesh.options.nick}":"{self.own}"}}}}'
            found.append(
                NodeWarning(
                    WarningCode.NOT_A_MEMBER,
                    f"the ConfigMap {OUTSIDE_HOSTS} does not list this host",
                    f"run: kubectl -n {self._namespace} patch configmap {OUTSIDE_HOSTS} "
                    f"-p '{entry}'",
                )
            )
        # in a pod, KubeService reports problems of the Node watch; an outside host does it here
        problem = self._outside and self._outside.problem
        if problem := problem or ("" if self._nodes.name else self._nodes.problem()):
            text = (
                f"the list of members cannot be watched, so a revocation would be missed: {problem}"
            )
            found.append(NodeWarning(WarningCode.API_UNREACHABLE, text))
        entries = {} if self._outside is None else next(iter(self._outside.items.values()), {})
        if invalid := sorted(name for name, text in entries.items() if not Listed.parse(text)):
            text = (
                f"the ConfigMap {OUTSIDE_HOSTS} has no peer name and key for {list_some(invalid)}"
            )
            remedy = "copy the entry from 'weft status' on that host"
            found.append(NodeWarning(WarningCode.KEY_REFUSED, text, remedy))
        if self._is_unconfined:
            text = f"the pod of each Node may replace the annotation {HOST_KEY} of every other Node"
            remedy = "apply the manifest or the chart again, on Kubernetes 1.30 or newer"
            found.append(NodeWarning(WarningCode.HOST_KEYS_UNCONFINED, text, remedy))
        return found

    def _unlocked(self) -> NodeWarning:
        text = "the network is unlocked, and accepts peers without a key"
        if given_up := sorted(self.roster.given_up):
            return NodeWarning(
                WarningCode.NETWORK_UNLOCKED,
                f"{text}: these Nodes gave theirs up: {list_some(given_up)}",
            )
        of_nodes = {
            self._nodes.nodes[name].peer for name in self._keyless & self._nodes.nodes.keys()
        }
        peers = [name for name in sorted(self._keyless_peers()) if str(name) not in of_nodes]
        missing = [*sorted(self._keyless), *(status.describe(self._mesh, name) for name in peers)]
        if not missing:
            return NodeWarning(WarningCode.NETWORK_UNLOCKED, text)
        remedy = f"update or delete those Nodes, and list other hosts in {OUTSIDE_HOSTS}"
        return NodeWarning(
            WarningCode.NETWORK_UNLOCKED,
            f"{text}, until these have one: {list_some(missing)}",
            remedy,
        )


def _key_fields(node: ClusterNode | None) -> object:
    return node and (node.host_key, node.peer, node.is_legacy)


def _load(store: StateStore) -> Cached | None:
    if (text := store.setting(SETTING)) is None:
        return None
    try:
        # A stored record may have a third state, which counts as locked.
        return msgspec.json.decode(text.replace('"lock":"new"', '"lock":"locked"'), type=Cached)
    except msgspec.DecodeError:
        return Cached(Lock.LOCKED, was_open=False)


def _read_key(path: Path) -> PrivateKey | None:
    try:
        return PrivateKey.from_pem(key_files.read(path) or b"")
    except ValueError:
        log.warning("the host key is missing or damaged, and is replaced", extra=kv(file=path))
        return None
