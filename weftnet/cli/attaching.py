"""Attaches one container for ``weft attach``: finds it, attaches it, and registers its names."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli.terminal import notify
from weftnet.cli.waiting import reporting_waits
from weftnet.containers.runtimes import description
from weftnet.containers.runtimes.names import Container, UnknownContainerError, find
from weftnet.host.address_spec import FixedAddress, parse_specs
from weftnet.linux.interface_names import check_container_id

_NO_ADDRESS: Final = ["none"]


class AttachOptions(msgspec.Struct, frozen=True):
    """The options of one ``weft attach``, which apply to each of its containers.

    ``fields`` are copied into the JSON body of each request.
    """

    http_addr: str
    addresses: list[str]
    fields: dict[str, Any]
    netns: str | None
    pid: int | None
    hostnames: list[str]
    without_dns: bool
    rewrite_hosts: bool
    add_hosts: list[str]


def attach_container(name: str, options: AttachOptions) -> dict[str, Any] | None:
    """Attach a container and return the node's response; None if it has ``WEAVE_CIDR=none``.

    Raises:
        WeftError: the container is not found, or the node refuses.
    """
    http_addr = options.http_addr
    found = _locate(name, options)
    is_given = options.addresses or "networks" in options.fields
    addresses = options.addresses if is_given else addresses_in_environment(name, found)
    if addresses is None:
        notify(f"{name} is not attached: it has WEAVE_CIDR=none")
        return None
    body = options.fields | {"addresses": addresses, "netns": found.netns, "label": found.label}
    if options.pid is not None:
        body["pid"] = options.pid
    if options.rewrite_hosts or options.add_hosts:
        body["hosts"] = _hosts(name, found, options)
    if runtime := description.runtime_paths(found.description, found.socket):
        body["runtime"] = runtime
        if not options.without_dns:
            body["aliases"] = [*options.hostnames, *description.aliases(found.description)]
    with reporting_waits(http_addr, found.ident):
        path = f"/attach/{found.ident}"
        attachment: dict[str, Any] = client.call_json(http_addr, "POST", path, body, timeout_s=None)
    for network, subnets in attachment.pop("Created", {}).items():
        notify(f'created the network "{network}": {" ".join(subnets)}')
    if reason := attachment.pop("NotLasting", ""):
        notify(f"{name} is attached only until it stops: {reason}")
    if options.without_dns or options.hostnames or found.names:
        names = () if options.without_dns else (*options.hostnames, *found.names)
        _register_names(http_addr, found.ident, names)
    _warn_of_overlap(addresses, attachment["Bridge"])
    return attachment


def addresses_in_environment(name: str, found: Container) -> list[str] | None:
    """Return the addresses in a container's ``WEAVE_CIDR``; None for ``none``.

    Raises:
        ConfigError: one of them is not valid.
    """
    addresses = description.variable(found.description, "WEAVE_CIDR").split()
    if addresses == _NO_ADDRESS:
        return None
    try:
        parse_specs(addresses)
    except ConfigError as err:
        raise ConfigError(f'WEAVE_CIDR of container "{name}": {err}') from err
    return addresses


def _locate(name: str, options: AttachOptions) -> Container:
    if options.netns is not None:
        # Make the path absolute, because the node has another working directory. The node resolves
        # symbolic links itself.
        path = str(Path(options.netns).absolute())
        return Container(check_container_id(name), path, names=(name,))
    if options.pid is not None:
        return Container(check_container_id(name), "", names=(name,))
    try:
        return find(name)
    except UnknownContainerError:
        # Only root can see root's containers, so the likely cause is a missing sudo. Report
        # that first.
        if os.geteuid() != 0:
            client.check_access(options.http_addr)
        raise


def _hosts(name: str, found: Container, options: AttachOptions) -> dict[str, Any]:
    if not (path := found.description.get("HostsPath")):
        option = "--rewrite-hosts" if options.rewrite_hosts else "--add-host"
        raise ConfigError(
            f'{option}: "{name}" has no hosts file of Docker or podman; leave the option out, '
            "and edit its /etc/hosts yourself"
        )
    own = description.own_names(found.description) if options.rewrite_hosts else []
    return {"own_names": own, "extra": options.add_hosts, "path": path}


def _warn_of_overlap(addresses: list[str], bridge: str) -> None:
    """Warn about fixed addresses that overlap another route of this host."""
    specs = parse_specs(addresses)
    if not (fixed := [spec.address for spec in specs if isinstance(spec, FixedAddress)]):
        return
    from weftnet.host.overlap import OverlapError, check_address, third_party_routes

    routes = third_party_routes(bridge)
    for address in fixed:
        try:
            check_address(address, routes)
        except OverlapError as err:
            notify(f"warning: {err}")


def _register_names(http_addr: str, container: str, names: Iterable[str]) -> None:
    """Register an attached container's DNS names, unless DNS is off. Print the node's remarks."""
    form = [("remarks", "true"), *(("fqdn", name) for name in names)]
    try:
        remarks = client.call(http_addr, "PUT", f"/name/{container}", form, timeout_s=None)
        for line in remarks.splitlines():
            notify(line)
    except client.ApiError as err:
        if err.exit_code != client.EXIT_NOT_FOUND:
            raise
