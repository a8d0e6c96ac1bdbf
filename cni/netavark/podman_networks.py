"""This module keeps the host's named networks in step with the networks that podman has.

A named network is a subnet of the overlay that has the same name on all hosts. To *acquire* one is
to record that this host uses it, and to *drop* it is to end that use.

Podman does not notify a plugin of ``network rm``. Therefore the node watches the file that podman
stores for each network. It drops a network only if that file is known to have existed and is gone.

Ref: docs/protocol/cni.md#netavark; containers.conf(5).
"""

from __future__ import annotations

import logging
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from ipaddress import IPv4Address, IPv4Network, ip_network
from pathlib import Path
from typing import Any, Final

import anyio
import msgspec
from anyio.abc import TaskStatus
from msgspec.structs import replace

from weftnet.base import ip
from weftnet.base.errors import CniError, ConfigError, WeftError
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.cni.codes import invalid
from weftnet.cni.config import CONFIG_LEN_MAX, decode_object
from weftnet.cni.netavark.messages import DRIVER, Network, parse_network
from weftnet.cni.network_choice import check_outside
from weftnet.containers.local_networks import PODMAN, NetworkReferences
from weftnet.containers.runtimes.path_watch import PathWatch
from weftnet.contract.networks import DEFAULT_NETWORK, NamedNetwork, NetworkRequest
from weftnet.host.files import HostFiles
from weftnet.host.overlap import is_allowed
from weftnet.state.store import StateStore
from weftnet.state.table import Table

log = logging.getLogger(__name__)

_DIRECTORY: Final = "/etc/containers/networks"
_CONFIGURATIONS: Final = (
    "/usr/share/containers/containers.conf",
    "/etc/containers/containers.conf",
)
_VARIABLES: Final = ("CONTAINERS_CONF", "CONTAINERS_CONF_OVERRIDE")
#: Prefix of the stored settings that map a network's name to the directory that has its file.
_SEEN: Final = "podman-network:"
#: The name and default subnet of podman's built-in bridge network, which has no file.
_BUILT_IN, _BUILT_IN_SUBNET = "podman", "10.88.0.0/16"
_JOIN_S: Final = 2.0


class _Listing(msgspec.Struct):
    """The network files in one of podman's directories, by network name.

    ``ours`` has the definitions of this node's networks, and ``unreadable`` the names whose files
    cannot be read. ``bridges`` has the subnets of podman's own bridge networks.
    """

    ours: dict[str, dict[str, Any]] = {}
    unreadable: set[str] = set()
    bridges: dict[str, list[str]] = {}


class PodmanNetworks:
    """The networks that podman has. Call all methods in the event loop's thread.

    ``allowed`` are the subnets of ``--allow-overlap``.
    """

    def __init__(
        self,
        references: NetworkReferences,
        state: StateStore,
        files: HostFiles,
        allowed: Sequence[ip.Network] = (),
    ) -> None:
        self._allowed = allowed
        self.references = references
        self._files = files
        self._stored = Table(state, _SEEN, str, str)
        self._seen = self._stored.load()
        self._directories = {_DIRECTORY, *self._seen.values()}
        #: The networks whose files podman is expected to write, but that we have not yet read.
        self._expected: set[str] = set()
        #: The expected networks whose files were deleted before the node could read them.
        self._missed: set[str] = set()
        self._watch = PathWatch()
        self._lock = anyio.Lock()
        self._changed = Trigger()
        references.before_removal.append(self._refuse_removal)

    async def create(
        self, network: Network, variables: Mapping[str, str]
    ) -> tuple[NamedNetwork, str]:
        """Acquire the network of ``podman network create``; return it, and a warning or "".

        ``variables`` are podman's environment variables.

        Raises:
            CniError, ConfigError: the network contradicts a network of this or another host.
        """
        await self._find_directories(variables)
        await run_in_thread(self._check_bridges, network, variables)
        async with self._lock:
            await self._reconcile()  # a network may have been removed a moment ago
            # podman refuses to create a name twice, so any earlier network of this name is gone
            await self._drop(network.name)
            await self.references.drop_unused()
            named = await self.references.acquire(_request(network), PODMAN)
            if network.isolate not in (None, named.isolated):
                await self._drop(network.name)
                state = "isolated from all others" if named.isolated else "not isolated"
                raise invalid(
                    f'--opt isolate: the network "{named.name}" is {state}', "leave it out"
                )
        self._expect(network.name)
        service = self.references.service
        is_alone = named.isolated and network.subnet is None and named.hosts == {service.name}
        if is_alone and not network.isolate and service.unaware_peers():
            return named, (
                f'if hosts with Weave Net have "{named.name}", this is another network; to '
                f"join theirs, create it with --subnet {self.references.mapping.default_subnet}"
            )
        return named, ""

    async def gateway_of(self, named: NamedNetwork, pool: IPv4Network | None) -> IPv4Address | None:
        """Return the gateway that this host's containers will get; None if it is not known yet."""
        if named.isolated and named.gateway is None:
            with suppress(WeftError):  # the first container tries again, and reports the error
                return await self.references.join(named, pool, _JOIN_S)
        return named.gateway

    def _check_bridges(self, network: Network, variables: Mapping[str, str]) -> None:
        """Refuse a subnet that overlaps one of podman's bridge networks. Blocks.

        The host's routes do not show such a network while it has no containers.
        """
        universe = self.references.mapping.universe
        given = [each for each in (network.subnet, network.subnet6) if each is not None]
        for subnet in (each for each in given if not each.overlaps(universe)):
            for name, taken in self._bridge_subnets(variables):
                if subnet.overlaps(taken) and not is_allowed(taken, self._allowed):
                    raise invalid(
                        f'--subnet: {subnet} overlaps {taken} of podman\'s network "{name}"',
                        f"give another subnet, or launch the node with --allow-overlap {taken}",
                    )

    def _bridge_subnets(self, variables: Mapping[str, str]) -> Iterator[tuple[str, ip.Network]]:
        configured = _configured(self._files, variables, "default_subnet")
        bridges = {_BUILT_IN: configured[-1:] or [_BUILT_IN_SUBNET]}
        for listing in self._list(sorted(self._directories)).values():
            bridges |= listing.bridges
        for name, texts in bridges.items():
            with suppress(ValueError):
                yield from [(name, ip_network(text, strict=False)) for text in texts]

    async def enter(self, network: Network, variables: Mapping[str, str]) -> NamedNetwork | None:
        """Acquire a network that podman has stored, in order to attach a container to it.

        Return the named network, or None if the settings of ``network`` itself apply.

        Raises:
            CniError, ConfigError: the network contradicts an isolated network.
        """
        if network.name not in self._seen and network.name not in self._expected:
            await self._find_directories(variables)
            self._expect(network.name)
        return await self._acquire(network)

    async def _acquire(self, network: Network) -> NamedNetwork | None:
        request = _request(network)
        if network.isolated:
            try:
                named = await self.references.acquire(request, PODMAN)
            except ConfigError:
                if not network.automatic:
                    raise
                # The nodes have agreed on another subnet than the one that podman has stored. That
                # happens after a partition or a reset.
                named = await self.references.acquire(replace(request, subnet=None), PODMAN)
            return named
        subnet = network.subnet or self.references.mapping.default_subnet
        await self.references.acquire(replace(request, subnet=subnet, isolated=False), PODMAN)
        check_outside(network.name, [subnet], self.references.service.enforced())
        return self.references.isolated_at(subnet)

    async def _find_directories(self, variables: Mapping[str, str]) -> None:
        self._directories |= await run_in_thread(configured_directories, self._files, variables)

    def _expect(self, name: str) -> None:
        self._note_deletions()
        self._expected.add(name)
        self._watch.watch(self._paths())  # before podman writes the file
        self._changed.set()

    def _note_deletions(self) -> None:
        deleted = {path.stem for path in self._watch.deleted() if path.suffix == ".json"}
        self._missed |= deleted & self._expected

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Follow podman's files until cancelled; the task counts as started once they are read."""
        await self._find_directories({})
        with closing(self._watch):
            with suppress(WeftError):  # _follow repeats the work, and reports the error
                async with self._lock:
                    await self._reconcile()
            task_status.started()
            await keep_running("follow podman's networks", self._follow)

    async def _follow(self) -> None:
        async def notify() -> None:
            await self._watch.wait()
            self._changed.set()

        while True:
            async with self._lock:
                await self._reconcile()
            async with anyio.create_task_group() as tasks:
                if self._seen or self._expected:
                    tasks.start_soon(notify)
                await self._changed.wait()
                tasks.cancel_scope.cancel()

    def _paths(self) -> list[Path]:
        directories = []
        for one in self._directories:
            with suppress(ValueError, ConfigError):
                directories.append(Path(self._files.path(one)))
        names = (*self._seen, *self._expected)
        return [directory / f"{name}.json" for directory in directories for name in names]

    async def _reconcile(self) -> None:
        self._note_deletions()
        self._watch.watch(self._paths())
        missed = set(self._missed)
        listings = await run_in_thread(self._list, sorted(self._directories))
        readable = {name for name, directory in self._seen.items() if directory in listings}
        for name in sorted(readable | missed):
            if not _may_have(listings.values(), name):
                await self._drop(name)
                log.info("podman has removed a network", extra=kv(name=name))
        for directory, listing in listings.items():
            for name in sorted(listing.ours.keys() - self._seen.keys() - {DEFAULT_NETWORK}):
                try:
                    await self._acquire(parse_network(listing.ours[name], self.references.mapping))
                except (CniError, ConfigError) as err:  # the next attach to it reports this, too
                    log.warning("network not recorded", extra=kv(name=name, err=err))
                await self._stored.commit({name: directory})
                self._seen[name] = directory
                self._expected.discard(name)
                self._missed.discard(name)
                self._changed.set()  # the file may not be watched yet

    async def _drop(self, name: str) -> None:
        await self.references.drop(name, PODMAN)
        self._expected.discard(name)
        self._missed.discard(name)
        if name in self._seen:
            await self._stored.commit({name: None})
            del self._seen[name]

    async def _refuse_removal(self, name: str) -> None:
        listings = await run_in_thread(self._list, sorted(self._directories))
        if any(name in listing.ours for listing in listings.values()):
            raise ConfigError(f"podman has the network \"{name}\"; run 'podman network rm {name}'")

    def _list(self, directories: Collection[str]) -> dict[str, _Listing]:
        """Read the directories. Skip a missing directory, which may only be unmounted."""
        found = {}
        for directory in directories:
            try:
                paths = list(Path(self._files.path(directory)).iterdir())
            except OSError, ValueError, ConfigError:
                continue
            listing = found[directory] = _Listing()
            for path in (one for one in paths if one.suffix == ".json"):
                try:
                    content = self._files.read(f"{directory}/{path.name}", CONFIG_LEN_MAX)
                    shape = decode_object(content or b"")
                except OSError, WeftError:  # podman writes in place, so a file may be partial
                    listing.unreadable.add(path.stem)
                    continue
                keys = (shape.get(key) for key in ("name", "driver", "network_interface"))
                if tuple(keys) == (path.stem, DRIVER, self.references.bridge):
                    listing.ours[path.stem] = shape
                elif shape.get("driver") == "bridge" and isinstance(shape.get("subnets"), list):
                    subnets = (each for each in shape["subnets"] if isinstance(each, dict))
                    listing.bridges[path.stem] = [str(each.get("subnet")) for each in subnets]
        return found


def _may_have(listings: Iterable[_Listing], name: str) -> bool:
    return any(name in one.ours or name in one.unreadable for one in listings)


def _request(network: Network) -> NetworkRequest:
    return NetworkRequest(
        network.name,
        network.subnet,
        network.pool,
        network.gateway,
        network.internal,
        subnet6=network.subnet6,
        allows_custom=True,
    )


def configured_directories(files: HostFiles, variables: Mapping[str, str]) -> set[str]:
    """Return every ``network_config_dir`` in podman's configuration files. Blocks.

    The result includes values that a later file overrides.
    """
    return {
        one for one in _configured(files, variables, "network_config_dir") if one.startswith("/")
    }


def _configured(files: HostFiles, variables: Mapping[str, str], key: str) -> list[str]:
    """List the values of ``key`` in ``[network]`` of containers.conf; the last one wins. Blocks."""
    paths, found = [], []
    for main in _CONFIGURATIONS:
        paths.append(main)
        with suppress(OSError, ConfigError):
            names = sorted(one.name for one in Path(files.path(f"{main}.d")).glob("*.conf"))
            paths += (f"{main}.d/{name}" for name in names)
    for path in (*paths, *(variables[name] for name in _VARIABLES if name in variables)):
        with suppress(OSError, ValueError, ConfigError):
            match tomllib.loads((files.read(path, CONFIG_LEN_MAX) or b"").decode()):
                case {"network": dict(table)} if isinstance(table.get(key), str):
                    found.append(table[key])
    return found
