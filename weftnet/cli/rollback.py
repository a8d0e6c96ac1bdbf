"""Handles the node's state for ``weft hand-back``, which rolls a host back to Weave Net.

It lists what the rollback loses, and converts the rest of the state for Weave Net.

Ref: docs/migrate/hosts.md#roll-back.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from urllib.parse import quote

from weftnet.base.errors import ConfigError
from weftnet.cli.removal import Membership, Removal
from weftnet.control.rollback_losses import losses
from weftnet.host.files import HostFiles
from weftnet.ipam.address import Cidr
from weftnet.migration.return_state import ReturnedState, WeavesDocker
from weftnet.state.database import StateInUseError
from weftnet.state.snapshot import snapshot
from weftnet.state.store import StateStore

_WEAVE_NET_API: Final = "127.0.0.1:6784"


class Rollback:
    """The state of a node whose host returns to Weave Net. The methods may raise ConfigError."""

    def __init__(self, node: Removal, files: HostFiles) -> None:
        self._node = node
        self._files = files

    def losses(self) -> list[str]:
        """Describe what Weave Net cannot take over. The node may run, and nothing is changed."""
        membership = Membership(self._node.db_prefix)
        found = list(filter(None, (membership.locked_out(), membership.last_admin())))
        if self._node.has_state():
            docker = WeavesDocker(self._files)
            try:
                with snapshot(self._node.db_prefix) as store:
                    found += losses(store, docker.containers or ())
            except (ConfigError, OSError) as err:
                found.append(f"what Weave Net cannot take over is unknown: {err}")
        return found

    @contextmanager
    def returning(self, *, is_running: bool) -> Iterator[None]:
        """Convert the stopped node's state for Weave Net.

        Within the block, the caller removes the node's own state.

        If Weave Net ``is_running`` already, it would not read a new state file. The method then
        prints commands that claim the addresses which Weave Net cannot find by itself.
        """
        docker = WeavesDocker(self._files) if self._node.has_state() else None
        if docker is None or (returned := self._read(docker)) is None:
            yield
        elif is_running:
            for each in returned.unseen:
                cidr = Cidr(each.addr, each.prefix_len)
                url = f"{_WEAVE_NET_API}/ip/{quote(each.ident, safe='')}/{cidr}"
                self._node.warn(f"Weave Net runs already, so claim an address: curl -X PUT {url}")
            yield
        else:
            with returned.leaving(docker, self._node.directory) as place:
                yield
            if place and (ring := returned.state.ring) is not None:
                print(f"Weave Net's state for {ring.universe.as_cidr_text()} is {place}")

    def _read(self, docker: WeavesDocker) -> ReturnedState | None:
        try:
            with StateStore.open(self._node.db_prefix) as store:
                return ReturnedState.of(store, docker.containers or ())
        except StateInUseError:
            raise
        except ConfigError as err:
            self._node.warn(f"Weave Net gets no state, and may allocate addresses again: {err}")
            return None
