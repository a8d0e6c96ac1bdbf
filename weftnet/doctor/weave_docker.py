"""Checks of Docker: known bugs of its version, and leftovers that depend on Weave Net.

Weftnet has no replacement for Weave Net's Docker proxy or its Swarm plugin. A container that
depends on either keeps running after the migration to Weftnet, but fails at its next start.

Ref: Weave Net 2.8.1 proxy/proxy.go, containerShouldAttach; prog/net-plugin/config.json.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.threads import run_in_thread
from weftnet.containers.runtimes.api_client import Docker, DownError, EngineError, NoResponseError
from weftnet.doctor.check import OK, WARN, Check
from weftnet.host.files import HostFiles
from weftnet.options.node import ControlOptions

_DOCKER_SOCKET: Final = "/var/run/docker.sock"
#: The proxy puts this program, from a volume at /w, before the entry point. It waits for ethwe.
_WAITER: Final = "/w/w"
_PROXY_SOCKET: Final = "/var/run/weave/weave.sock"
_PROXY_PORT: Final = 12375
_SWARM_PLUGIN: Final = re.compile(r"(.*/)?weaveworks/net-plugin([:@].*)?")
_SWARM_DESCRIPTION: Final = "Weave Net plugin for Docker"
_PROXY: Final = "Docker proxy"

#: The first Docker release that writes an address from a remote IPAM driver into /etc/hosts in
#: IPv4-mapped form, and the first release that no longer does so.
#: Ref: moby, libnetwork/endpoint.go, getEtcHostsAddrs.
_MAPS_FROM, _MAPS_UNTIL = (28, 0), (29, 1)
#: The first release whose live-restore forgets a remote driver's endpoints. Ref: moby,
#: libnetwork/drivers/remote/driver.go, nwEndpoints.
_FORGETS_FROM: Final = (29, 0)


class _Container(msgspec.Struct, rename="pascal"):
    id: str = ""
    names: list[str] | None = None
    command: str = ""
    state: str = ""

    def label(self) -> str:
        # "docker run --link" gives a container an additional name of the form /OTHER/ALIAS.
        names = [name[1:] for name in self.names or () if name.count("/") == 1]
        name = names[0] if names else self.id[:12]
        return name if self.state == "running" else f"{name} ({self.state})"


class _Network(msgspec.Struct, rename="pascal"):
    name: str = ""
    driver: str = ""


class _PluginConfig(msgspec.Struct, rename="pascal"):
    description: str = ""


class _Plugin(msgspec.Struct, rename="pascal"):
    name: str = ""
    enabled: bool = False
    config: _PluginConfig = msgspec.field(default_factory=_PluginConfig)


class _Version(msgspec.Struct, rename="pascal"):
    version: str = ""


class _Info(msgspec.Struct, rename="pascal"):
    live_restore_enabled: bool = False


def examine_docker_version(files: HostFiles) -> list[Check]:
    """Report the known bugs of this Docker version that affect network drivers. Blocking."""
    docker, checks = _docker(files, may_start=True), []
    with suppress(NoResponseError, EngineError):  # examine_docker() reports these errors.
        text = (docker.get("/version", _Version) or _Version()).version
        if (found := re.match(r"(\d{1,4})\.(\d{1,4})(\.\d+)?", text)) is None:
            return []
        version = int(found[1]), int(found[2])
        if _MAPS_FROM <= version < _MAPS_UNTIL:
            detail = (
                f"Docker {found[0]} writes a container's own address as ::ffff:A.B.C.D into its "
                "/etc/hosts on Weftnet's networks, which breaks programs that use 'hostname -i'"
            )
            checks.append(Check("Docker version", WARN, detail, "upgrade to Docker 29.1 or later"))
        info = docker.get("/info", _Info) if version >= _FORGETS_FROM else None
        if info is not None and info.live_restore_enabled:
            detail = (
                f"with live-restore, Docker {found[0]} may refuse 'docker network connect' for a "
                "container that has outlasted a restart of dockerd; restart that container first"
            )
            checks.append(Check("Docker version", OK, detail))
    return checks


def examine_docker(files: HostFiles, *, may_start: bool = True) -> list[Check]:
    """Check for containers, networks and plugins that depend on Weave Net. Blocking.

    Return no checks if the host has no Docker that this user may query.
    """
    docker = _docker(files, may_start=may_start)
    try:
        return [_proxy(docker), *_swarm_plugin(docker)]
    except DownError:
        return []
    except (NoResponseError, EngineError) as err:
        detail = f"Docker cannot be asked what depends on Weave Net: {_joined([str(err)])}"
        return [Check("Docker", WARN, detail, "when 'docker ps' works, run 'weft doctor'")]


def examine_docker_host(environ: Mapping[str, str], api: Collection[str]) -> list[Check]:
    """Check that ``DOCKER_HOST`` names neither the proxy nor an address of the node's ``api``."""
    value = environ.get("DOCKER_HOST", "")
    if value.startswith("unix://"):
        ours = {os.path.realpath(each) for each in (_PROXY_SOCKET, *api)}
        is_wrong = os.path.realpath(value.removeprefix("unix://")) in ours
    else:
        address = value.removeprefix("tcp://").rstrip("/").replace("localhost:", "127.0.0.1:")
        is_wrong = address in api or address.endswith(f":{_PROXY_PORT}")
    if not is_wrong:
        return []
    detail = f"it is {value}, where Weftnet has no Docker proxy: docker commands fail"
    remedy = "unset DOCKER_HOST, and remove 'eval $(weave env)' from profiles and scripts"
    return [Check("DOCKER_HOST", WARN, detail, remedy)]


def _docker(files: HostFiles, *, may_start: bool) -> Docker:
    return Docker(Path(files.path(_DOCKER_SOCKET)), may_start=may_start)


def _proxy(docker: Docker) -> Check:
    containers = docker.get("/containers/json?all=1", list[_Container]) or ()
    found = [each.label() for each in containers if each.command.partition(" ")[0] == _WAITER]
    if not found:
        return Check(_PROXY, OK, "no container depends on Weave Net's")
    return Check(
        _PROXY,
        WARN,
        f"containers of Weave Net's Docker proxy wait for it at their next start: {_joined(found)}",
        "create them again with --net=weave, or run 'weft attach NAME' for each",
    )


def _swarm_plugin(docker: Docker) -> Iterator[Check]:
    name = "Swarm plugin"
    plugins = {
        each.name: each.enabled
        for each in docker.get("/plugins", list[_Plugin]) or ()  # podman has no plugins
        if each.config.description == _SWARM_DESCRIPTION  # The name may be any alias.
    }
    if networks := [
        each.name
        for each in docker.get("/networks", list[_Network]) or ()
        if each.driver in plugins or _SWARM_PLUGIN.fullmatch(each.driver)
    ]:
        yield Check(
            name,
            WARN,
            f"networks of Weave Net's Swarm plugin, which is not replaced: {_joined(networks)}",
            "move services to Docker's driver overlay, and other containers to --net=weave",
        )
    for plugin in filter(plugins.get, plugins):
        detail = f"the Docker plugin {_joined([plugin])} is enabled, and runs a Weave Net router"
        yield Check(name, WARN, detail, "turn it off with 'docker plugin disable'")


def _joined(names: Sequence[str]) -> str:
    return ", ".join(name if name.isprintable() else ascii(name) for name in sorted(names))


log = logging.getLogger(__name__)


def find_dependents(options: ControlOptions) -> list[str]:
    """Return a sentence for each dependency on Weave Net, if the node replaces it on a plain host.

    A stopped Docker is not started, and the result is then empty. The call blocks.
    """
    if not options.adopt or options.kubernetes:
        return []
    checks = examine_docker(HostFiles.of(options.host_root, options.proc_path), may_start=False)
    return [check.sentence() for check in checks if check.state != OK]


async def log_dependents(options: ControlOptions) -> None:
    """Log what still depends on Weave Net.

    The node's start must not wait for this call, because at boot Docker waits for the node.
    """
    for line in await run_in_thread(find_dependents, options, abandon_on_cancel=True):
        log.warning(line)
