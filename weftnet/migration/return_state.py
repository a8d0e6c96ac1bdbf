"""Writes the node's state back as a Weave Net state file, for a rollback to Weave Net.

Without a state file, Weave Net finds only the addresses of Docker's running containers, and would
allocate all other addresses again. With a state file it keeps every address, with one exception: it
frees an address that has the flag ``IsContainer`` if Docker is not running that container. So the
flag is set only for containers that Docker knows.

Ref: docs/protocol/addresses.md#state-file-of-weave-net; Weave Net 2.8.1, ipam/allocator.go
(pruneOwned), plugin/ipam/driver.go, and launch() in the script weave.
"""

from __future__ import annotations

import io
import tarfile
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.files import replace_file, sync_directory
from weftnet.containers.records import AttachmentStore
from weftnet.containers.runtimes.api_client import Docker, DownError, EngineError, NoResponseError
from weftnet.containers.runtimes.names import DOCKER_SOCKET
from weftnet.host.files import HostFiles
from weftnet.ipam.database import IpamStore
from weftnet.ipam.idents import EXPOSE_IDENT, GATEWAY_IDENT, NETWORK_IDENT
from weftnet.ipam.store import Allocation
from weftnet.ipam.wire import RingState
from weftnet.migration.take_over import taken_from
from weftnet.migration.weave_file import FILE_NAME, WeaveState, is_in_volume
from weftnet.state.store import StateStore

#: The container in whose volume the script ``weave`` keeps the state, and that volume's path.
_CONTAINER: Final = "weavedb"
_VOLUME: Final = "/weavedb"
#: ``weave reset`` removes the containers with this label.
_LABEL: Final = "weavevolumes"
_EMPTY_IMAGE: Final = "weftnet-weavedb"
#: The prefix of the network names and IPAM idents that this node's Docker driver creates.
_DRIVER_PREFIX: Final = "docker:"
_TIMEOUT_S: Final = 60.0


class _Listed(msgspec.Struct, rename="pascal"):
    id: str
    names: list[str] | None = None


class WeavesDocker:
    """The host's Docker, as far as a rollback needs it.

    ``containers`` has the IDs of all containers, or is None if Docker is absent or not running.

    Raises:
        ConfigError: Docker refuses a request or does not respond. The methods raise this too.
    """

    def __init__(self, files: HostFiles) -> None:
        socket = Path(files.path(str(DOCKER_SOCKET)))
        self._docker = Docker(socket, may_start=True, timeout_s=_TIMEOUT_S)
        self.containers: set[str] | None = None
        self.has_weavedb = False
        with _docker_errors("list its containers"), suppress(DownError):
            if (listed := self._docker.get("/containers/json?all=1", list[_Listed])) is None:
                raise EngineError("it has no such list")
            self.containers = {each.id for each in listed}
            self.has_weavedb = any(f"/{_CONTAINER}" in (each.names or ()) for each in listed)

    def store(self, content: bytes) -> None:
        """Store the state file in the Docker volume that ``weave launch`` mounts."""
        send = self._docker.send
        with _docker_errors(f"store the state in the container {_CONTAINER}"):
            if not self.has_weavedb:  # Create it from an empty image, as the script "weave" does.
                send("POST", f"/images/create?fromSrc=-&repo={_EMPTY_IMAGE}", _archive({}))
                config = {
                    "Image": _EMPTY_IMAGE,
                    "Entrypoint": ["data-only"],
                    "Volumes": {_VOLUME: {}},
                    "Labels": {_LABEL: ""},
                }
                send("POST", f"/containers/create?name={_CONTAINER}", config)
            target = f"/containers/{_CONTAINER}/archive?path={_VOLUME}"
            send("PUT", target, _archive({FILE_NAME: content}))


@contextmanager
def _docker_errors(task: str) -> Iterator[None]:
    try:
        yield
    except (NoResponseError, EngineError) as err:
        raise ConfigError(f"Docker does not {task}: {err}") from err


class ReturnedState(msgspec.Struct, frozen=True):
    """A node's state in Weave Net's terms.

    ``unseen`` are the allocations that Weave Net could not discover on the host without a state
    file. ``origin`` is the path of the Weave Net file that the node took over, if there was one.
    """

    state: WeaveState
    unseen: tuple[Allocation, ...]
    origin: Path | None

    @classmethod
    def of(cls, store: StateStore, docker: Collection[str]) -> ReturnedState | None:
        """Translate a node's state, or return None if the node has no ring.

        ``docker`` has the IDs of Docker's containers.

        Raises:
            ConfigError: the state cannot be read.
        """
        stored = IpamStore(store).load()
        if stored.identity is None or not stored.entries:
            return None
        endpoints = {
            address.ip
            for record in AttachmentStore(store).load()
            if record.network.startswith(_DRIVER_PREFIX)
            for address in record.addresses
        }
        allocations, unseen = [], []
        for each in stored.allocations:
            address = IPv4Address(each.addr)
            if address in endpoints or each.ident.startswith(_DRIVER_PREFIX):
                # Use the address itself as the ident (the name of the allocation), because Weave
                # Net's Docker driver releases the address under that ident.
                allocations.append(each._replace(ident=str(address), is_container=False))
            elif each.ident in docker or each.ident in (EXPOSE_IDENT, GATEWAY_IDENT):
                allocations.append(each)
            elif each.ident != NETWORK_IDENT:  # The node removes these addresses from the bridge.
                unseen.append(each._replace(is_container=False))
        name, seeds = stored.identity.name, tuple(map(int, stored.seeds))
        ring = RingState(stored.identity.universe, int(name), stored.entries, seeds)
        state = WeaveState(name, tuple(store.peers()), ring, (*allocations, *unseen))
        return cls(state, tuple(unseen), taken_from(store))

    @contextmanager
    def leaving(self, docker: WeavesDocker, directory: Path) -> Iterator[str]:
        """Write Weave Net's state file around a ``with`` block that removes the node's state.

        The content is written before the block runs. Yield a text that says where the file is.

        Only one file is written, because a later take-over must not find an outdated copy. If the
        host never had such a file and there are no ``unseen`` addresses, write nothing
        and yield "".

        Raises:
            ConfigError: the file cannot be written.
        """
        path = self._path(docker, directory / FILE_NAME)
        if path is None:
            docker.store(self.state.encode())
            yield f"in Docker's container {_CONTAINER}, where weave launch finds it"
        elif not (self.unseen or path == self.origin or path.exists()):
            yield ""
        else:
            # The path may be that of the node's own state file, which the block has yet to remove.
            staged = path.with_name(f"{path.name}.returned")
            with _write_errors(path):
                replace_file(staged, self.state.encode())
            yield f"in {path}, for weaver --db-prefix {str(path).removesuffix('data.db')}"
            with _write_errors(path):
                staged.replace(path)
                sync_directory(path.parent)

    def _path(self, docker: WeavesDocker, default: Path) -> Path | None:
        """Choose the file's path. None means the Docker volume that the script ``weave`` uses."""
        origin = self.origin if self.origin and self.origin.parent.is_dir() else None
        if docker.containers is None:
            return origin or default
        if origin is not None and is_in_volume(origin):
            origin = None  # Nothing mounts that volume any more if the container weavedb is gone.
        return None if docker.has_weavedb or (self.unseen and not origin) else origin or default


@contextmanager
def _write_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as err:
        raise ConfigError(f"cannot write {path}: {err.strerror}") from err


def _archive(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode, entry.mtime = len(content), 0o600, int(time.time())
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()
