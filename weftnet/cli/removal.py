"""The steps by which ``weft reset``, ``hand-back`` and ``kube-uninstall`` remove a node."""

from __future__ import annotations

import contextlib
import shutil
import sys
from pathlib import Path
from typing import Final

import anyio
import msgspec

from weftnet.api.http_addr import TcpAddr, parse_http_addrs
from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.node_container import in_container
from weftnet.base.text import list_some
from weftnet.cli import client
from weftnet.cli.commands.stop import control_pid, stop
from weftnet.cli.container import installation
from weftnet.cli.launch import service
from weftnet.cli.launch.stored import Stored
from weftnet.cni import install
from weftnet.cni.readiness import LastReady
from weftnet.cni.service import CNI_SOCKET
from weftnet.containers.interfaces import Attacher
from weftnet.containers.records import AttachmentStore
from weftnet.contract.members import LOST_ADMIN_REMEDY
from weftnet.contract.networks import NETWORKS_COPY
from weftnet.control.reset import Keep, clean
from weftnet.control.restarts import RestartLog
from weftnet.control.run_lock import RunLock
from weftnet.host.addresses.reconciler import withdraw
from weftnet.host.files import HostFiles
from weftnet.kube_pod.addressing import cache as addressing
from weftnet.kube_pod.prepare import remove_drop_ins
from weftnet.linux.listeners import is_port_taken
from weftnet.linux.lock_holder import holder_of
from weftnet.members import storage
from weftnet.members.joining import other_members
from weftnet.members.roster import revoking
from weftnet.mesh.connection.key_handshake import Keyless
from weftnet.migration.take_over import adopted_path
from weftnet.migration.weave_file import is_weave_state
from weftnet.options.common import DEFAULT_BRIDGE, DEFAULT_CONTROL_SOCKET, DEFAULT_PORT
from weftnet.policy.domains import journal
from weftnet.policy.knowledge import snapshot
from weftnet.state import key_files
from weftnet.state.database import StateInUseError
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import RECORDS
from weftnet.state.store import StateStore, remove_state, state_path

#: Weave Net's state file on a Kubernetes node, in the same directory as this node's.
WEAVE_NET_STATE: Final = "weave-netdata.db"


class Membership:
    """The signed member list of the host that is being removed, if the host has one."""

    def __init__(self, db_prefix: str) -> None:
        self._stored = None
        with contextlib.suppress(ConfigError):  # a damaged file must not prevent the removal
            self._stored = storage.load(KeyFiles(db_prefix))

    def _others(self) -> list[str]:
        """List the other members; none if this host is not a member itself."""
        if (stored := self._stored) is None or stored.members.owner(stored.key.public) is None:
            return []
        return other_members(stored)

    def last_admin(self) -> str:
        """Return a warning if the other members would have no admin; "" otherwise."""
        if (stored := self._stored) is None or not (others := self._others()):
            return ""
        if [each.key for each in stored.members.active_admins()] != [stored.key.public]:
            return ""
        return (
            f"this host is the only admin of {list_some(others)}, which then can neither invite "
            "nor revoke; appoint one first with 'weft admin add HOST', or later "
            f"{LOST_ADMIN_REMEDY}"
        )

    def locked_out(self) -> str:
        """Return a warning if the other members accept no router without a key; "" otherwise."""
        if (
            self._stored is None
            or not self._others()
            or self._stored.members.admins.keyless is not Keyless.NONE
        ):
            return ""
        return "the other hosts refuse Weave Net until an admin runs 'weft admin unlock'"

    def leave(self, http_addr: str) -> str:
        """Have the node remove its key from the member list. Return "", or else a warning."""
        if (stored := self._stored) is None or not self._others():
            return ""
        with contextlib.suppress(WeftError):  # the node is down
            if client.call_json(client.sockets_of(http_addr), "POST", "/members/leave", {}):
                return ""
        return (
            "this host's key stays in the member list; unless this host is a copy of another, run "
            f"'{revoking(stored.members, stored.key.public)}' on an admin"
        )


class Removal(msgspec.Struct, frozen=True):
    """A node to be removed. ``command`` names the command in messages."""

    command: str
    db_prefix: str
    control_socket: Path

    @property
    def directory(self) -> Path:
        """The directory of the node's state."""
        return Path(self.db_prefix).parent

    def has_state(self) -> bool:
        """Return whether the node has a state file. A file of Weave Net does not count."""
        path = state_path(self.db_prefix)
        return path.exists() and not is_weave_state(path)

    def port_of_another_router(self, bridge: str, http_addr: str) -> int | None:
        """Return a TCP port of the mesh or the API that is in use although this node is down."""
        if (
            control_pid(self.control_socket) is not None
            or holder_of(state_path(self.db_prefix)) is not None
            or client.is_weftnet(client.unix_sockets(http_addr))
        ):
            return None
        # a node with a bridge of its own can run next to a router on the usual port
        ports = [("", DEFAULT_PORT)] if bridge == DEFAULT_BRIDGE else []
        addresses = parse_http_addrs(http_addr)
        ports += [(str(each.ip), each.port) for each in addresses if isinstance(each, TcpAddr)]
        return next((each[1] for each in ports if is_port_taken(each)), None)

    def refuse_other_router(self, bridge: str, http_addr: str = "") -> None:
        """Raise ConfigError if the removal would reach a running router that is not this node."""
        if port := self.port_of_another_router(bridge, http_addr):
            raise ConfigError(
                f"{self.command}: a router that is not this node holds TCP port {port}, so nothing "
                "was changed; stop it first (Weave Net: weave stop), or name the node by its "
                "--db-prefix and --control-socket"
            )
        client.refuse_other_api(self.command, http_addr)

    def warn(self, line: str) -> None:
        """Print a warning."""
        print(f"weft: {self.command}: {line}", file=sys.stderr)

    def remove_plugins(self, plugin_dir: Path, config_dir: Path, *, weave_nets_too: bool) -> None:
        """Remove the CNI plugins and their configuration. Raises ConfigError."""
        into = install.Installed()
        install.uninstall(plugin_dir, config_dir, into, weave_nets_too=weave_nets_too)
        for line in into.warnings:
            self.warn(line)

    def remove_pod_files(self, files: HostFiles, plugin_dir: Path, config_dir: Path) -> None:
        """Remove the files that only a pod leaves: older states, drop-ins and standard CNI plugins.

        Raises:
            ConfigError: a file cannot be removed.
        """
        left = self.directory / WEAVE_NET_STATE
        try:
            for path in (left, adopted_path(left)):
                path.unlink(missing_ok=True)
            for path in self.directory.glob("set-aside-*"):
                shutil.rmtree(path)
        except OSError as err:
            raise ConfigError(f"{self.command}: cannot remove {path}: {err.strerror}") from err
        remove_drop_ins(files)
        install.uninstall_others(plugin_dir, config_dir, install.Installed())

    def stop(self) -> None:
        """Stop the node, and keep it from starting at the next boot. Raises ConfigError."""
        if in_container():
            installation.RETIRED.touch()
        elif self.control_socket == DEFAULT_CONTROL_SOCKET:
            service.disable()
            try:
                Stored().save(None)
            except ConfigError as err:
                self.warn(f"the stored options stay: {err}")
        stop(self.control_socket, lambda line: print(line, file=sys.stderr))
        RunLock(self.control_socket).forget()
        RestartLog(self.control_socket).forget()
        LastReady(self.control_socket.with_name(CNI_SOCKET)).forget()

    def remove_state(self, bridge: str) -> None:
        """Remove the node's files, and its containers' veth pairs on bridges other than ``bridge``.

        Those veth pairs are removed here because only the state file records them.

        Raises:
            StateInUseError: a process of the node still runs.
            WeftError: a file cannot be removed, or the kernel refused.
        """
        self._detach_elsewhere(bridge)
        # An earlier hand-back may have left Weave Net's file here.
        if not is_weave_state(state_path(self.db_prefix)):
            remove_state(self.db_prefix)
        files = KeyFiles(self.db_prefix)
        files.remove()
        key_files.remove(files.shared)
        for path in files.roots():
            self.warn(
                f"the root key {path} stays, since other hosts may need it; move or delete it"
            )
        for record in RECORDS:
            record(self.db_prefix).save(False)
        install.remove_records(self.directory)
        for name in (snapshot.FILE, journal.FILE, addressing.FILE):
            (self.directory / name).unlink(missing_ok=True)
        (self.control_socket.parent / NETWORKS_COPY).unlink(missing_ok=True)
        # A later --adopt would mistake this file for a state that it still has to import.
        adopted_path(state_path(self.db_prefix)).unlink(missing_ok=True)

    def remove_container_files(self, *, for_weave_net: bool = False) -> None:
        """In a node's container, remove what it has installed on the host. Raises ConfigError."""
        if in_container():
            installation.uninstall(for_weave_net=for_weave_net)
            self.warn(installation.REMOVE)

    @staticmethod
    def clean_host(bridge: str, keep: Keep) -> None:
        """Remove links, rules and addresses. Raises PlatformError."""
        try:
            anyio.run(withdraw)
        finally:
            clean(bridge, keep)

    def _detach_elsewhere(self, bridge: str) -> None:
        if not state_path(self.db_prefix).exists():
            return
        try:
            with StateStore.open(self.db_prefix) as state:
                records = AttachmentStore(state).load()
        except StateInUseError:
            raise
        except ConfigError:
            return  # a damaged file has no usable records
        with contextlib.closing(Attacher()) as attacher:
            for each in records:
                if each.bridge != bridge:
                    attacher.detach(
                        each.container, each.ifname, host_name=each.host_ifname, mac=each.mac
                    )
