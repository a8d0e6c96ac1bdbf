"""Implements ``weft attach``, ``detach``, ``audit``, ``attach-bridge`` and ``bridge-type``.

The first three commands send requests to the node's API. The last two work directly on the host's
network devices.

Ref: docs/protocol/attachments.md#attaching-a-container, docs/reference/scripting.md#output.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from weftnet.base.errors import AccessDeniedError, ConfigError, WeftError
from weftnet.cli import client, completion
from weftnet.cli import options as opt
from weftnet.cli.client import own_bridge
from weftnet.cli.container_ids import RUNTIME_ID, id_of_name, ids_with_prefix
from weftnet.cli.hints import ADDRESS, command_line
from weftnet.cli.terminal import notify
from weftnet.host.address_spec import FixedAddress, parse_specs
from weftnet.options.common import DEFAULT_HTTP_ADDR

EXIT_LEAKS: Final = 1

app = typer.Typer()

_ATTACH = """
Attach running containers to the network. Prints the requested addresses, one line per container.

ADDRESS is a fixed address such as 10.2.1.1/24, net:10.2.1.0/24 for any free address in a subnet, or
net:default for one in the default subnet. Without ADDRESS, the container's variable WEAVE_CIDR is
used, or else net:default. Attaching again adds addresses and keeps the existing ones.

With --network, the container joins the network of that name. A name means the same network on
all hosts, and for Docker, podman and CNI. An unknown network is created; an ADDRESS then gives
its subnet.

Addresses and subnets may be IPv4 or IPv6. With --ipalloc-range6, each address of the allocation
range has a corresponding IPv6 address. A container that asks for either address gets both.

A Docker or podman container is attached again after each restart, with the same addresses and
names, until it is detached or removed.

CONTAINER is a Docker or podman container, a containerd or CRI-O pod, or a namespace of ip netns.
Give its name, its ID or a prefix of the ID. For a pod, you may also give NAMESPACE/NAME or one of
its containers. With --netns or --pid, CONTAINER is a name of your choice.

Examples:
  weft attach web1
  weft attach --network front --network back web1
  weft attach 10.2.1.3/24 net:10.2.2.0/24 web1
  weft attach $(docker compose ps -q)
  weft attach --rewrite-hosts kafka1
  weft attach default/web-0
  weft attach --pid 4711 job-17
  weft attach --netns /run/netns/blue --name eth1 net:10.2.2.0/24 blue
"""

_DETACH = """
Detach running or stopped containers from the network. Removes the given addresses, and prints them.
Without ADDRESS, removes the addresses in WEAVE_CIDR, or else those in the default subnet.

An IPv4 address and its corresponding IPv6 address are removed together. The interface is removed
with its last address. The command never waits for peers.

CONTAINER is given as for weft attach, or as a prefix of an ID that weft ps shows.

Examples:
  weft detach web1
  weft detach net:10.2.2.0/24 web1
  weft detach --network back web1
  weft detach --all web1
"""

_AUDIT = """
Check for leaked interfaces and addresses. Finds interfaces that the node has no record of, running
containers whose interface is gone, and addresses whose container is gone. Exits with 1 if there are
any. weft doctor includes this check.

Examples:
  weft audit
  weft audit --json | jq .Leaks
"""

_ATTACH_BRIDGE = """
Connect another bridge on this host to the network. The two bridges are joined by a veth pair, which
weft reset removes. Traffic between them is never masqueraded, even if the other bridge has
masquerading rules. Running the command again changes nothing.

Waits about 3 s while the node checks for a loop, and exits with 1 if there is a loop.

Docker 28.2 and newer may block traffic between this network and the containers on a Docker
bridge. If the node cannot lift the block, weft status shows a warning. Then create the Docker
network with the option com.docker.network.bridge.trusted_host_interfaces=weave, or start Docker
with --allow-direct-routing.

Examples:
  weft attach-bridge
  weft attach-bridge br0
"""

_WORDS: Final = "[ADDRESS]... CONTAINER..."
_Netns = Annotated[
    str | None,
    typer.Option(
        "--netns",
        metavar="PATH",
        help="Path of the container's network namespace.",
    ),
]
_Pid = Annotated[
    int | None,
    typer.Option("--pid", metavar="N", help="PID of any process in the container."),
]
_Name = Annotated[
    str, typer.Option("--name", metavar="IFNAME", help="Interface name in the container.")
]


@app.command(help=_ATTACH, context_settings={"help_option_names": ["--help"]})
def attach(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar=_WORDS, show_default=False, autocompletion=completion.running),
    ] = None,
    *,
    networks: opt.Networks = None,
    netns: _Netns = None,
    pid: _Pid = None,
    name: _Name = "ethwe",
    bridge: Annotated[
        str | None,
        typer.Option(
            "--bridge", metavar="NAME", show_default="the node's", help="Bridge to attach to."
        ),
    ] = None,
    no_multicast_route: Annotated[
        bool, typer.Option("--no-multicast-route", help="Do not add a route for multicast.")
    ] = False,
    no_default_route: Annotated[
        bool, typer.Option("--no-default-route", help="Do not add a default route.")
    ] = False,
    mtu: Annotated[
        int | None,
        typer.Option(
            "--mtu",
            metavar="BYTES",
            show_default="the bridge's",
            help="Largest MTU of the interface.",
        ),
    ] = None,
    no_hairpin: Annotated[
        bool,
        typer.Option(
            "--no-hairpin",
            help="Turn off hairpin mode, which lets the container reach itself through a service.",
        ),
    ] = False,
    hostname: Annotated[
        list[str] | None,
        typer.Option(
            "--hostname",
            "-h",
            metavar="NAME",
            help="Additional DNS name for the container. Repeatable.",
        ),
    ] = None,
    without_dns: Annotated[
        bool, typer.Option("--without-dns", help="Do not register the container in DNS.")
    ] = False,
    rewrite_hosts: Annotated[
        bool,
        typer.Option(
            "--rewrite-hosts",
            help="Make the container's host name resolve to these addresses in its /etc/hosts.",
        ),
    ] = False,
    add_host: Annotated[
        list[str] | None,
        typer.Option(
            "--add-host",
            metavar="NAME:ADDRESS",
            help="Add a line to the container's /etc/hosts. Repeatable.",
        ),
    ] = None,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Attach running containers to the network."""
    from weftnet.cli.attaching import AttachOptions, attach_container

    addresses, containers = _split(words, "attach", netns, pid)
    if len(containers) > 1 and any(isinstance(one, FixedAddress) for one in parse_specs(addresses)):
        raise ConfigError(
            f"attach: {len(containers)} containers cannot share a fixed address; give one "
            "container, or net:CIDR"
        )
    body: dict[str, Any] = {
        "ifname": name,
        "multicast_route": not no_multicast_route,
        "hairpin": not no_hairpin,
    }
    if bridge is not None:
        body["bridge"] = bridge
    if mtu is not None:
        body["mtu"] = mtu
    if no_default_route:
        body["default_route"] = False
    if networks:
        body["networks"] = networks
    options = AttachOptions(
        http_addr=http_addr,
        addresses=addresses,
        fields=body,
        netns=netns,
        pid=pid,
        hostnames=hostname or [],
        without_dns=without_dns,
        rewrite_hosts=rewrite_hosts,
        add_hosts=add_host or [],
    )

    def attach_one(container: str) -> None:
        if (attachment := attach_container(container, options)) is not None:
            requested = attachment.pop("Requested")
            _print(attachment if as_json else requested, as_json=as_json)

    _for_each(containers, attach_one)


@app.command(help=_DETACH)
def detach(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar=_WORDS, show_default=False, autocompletion=completion.attached),
    ] = None,
    *,
    networks: opt.Networks = None,
    netns: _Netns = None,
    pid: _Pid = None,
    name: _Name = "ethwe",
    everything: Annotated[
        bool, typer.Option("--all", help="Remove all addresses, and the interface.")
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Detach containers from the network."""
    addresses, containers = _split(words, "detach", netns, pid)
    query = [("ifname", name), *(("network", each) for each in networks or ())]
    is_chosen = everything or addresses or networks
    if everything:
        query.append(("all", "true"))
    if netns is not None or pid is not None:
        # Make the path absolute, because the node has another working directory. The node resolves
        # symbolic links itself.
        path = Path(f"/proc/{pid}/ns/net" if netns is None else netns).absolute()
        query.append(("netns", str(path)))

    def detach_one(text: str) -> None:
        known = _recorded(http_addr)
        container = _attached(text, known)
        chosen = addresses
        if not is_chosen:
            chosen = _addresses_in_environment(text, container, known)
        named = [("addr", each) for each in chosen]
        removed = client.call_json(
            http_addr, "DELETE", f"/attach/{container}", query=named + query, timeout_s=None
        )
        _print(removed, as_json=as_json)
        if not is_chosen:
            _print_remaining(http_addr, text, container, name, removed)
        elif networks and not removed:  # not an error, because scripts detach twice
            notify(f"{text} is not on {' or '.join(networks)}")

    _for_each(containers, detach_one)


@app.command(help=_AUDIT)
def audit(as_json: opt.AsJson = False, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR) -> None:
    """Check for leaked interfaces and addresses."""
    found = client.call_json(http_addr, "GET", "/audit")
    if as_json:
        print(json.dumps(found, indent=4))
    else:
        words = (
            ("Leaks", "leak"),
            ("Problems", "problem"),
            ("Unattached", "unattached"),
            ("Notes", "note"),
        )
        for key, word in words:
            for text in found[key]:
                print(f"{word}: {text}")
        if not any(found[key] for key, _ in words):
            print("nothing is left over")
    if found["Leaks"]:
        raise typer.Exit(EXIT_LEAKS)


@app.command("attach-bridge", help=_ATTACH_BRIDGE)
def attach_bridge(
    other: Annotated[str, typer.Argument(metavar="[BRIDGE]")] = "docker0",
    *,
    bridge: opt.NodeBridge = None,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Connect another bridge to the network."""
    from weftnet.cli.commands.loop_test_wait import is_tested_for_loops, wait_for_loop_test
    from weftnet.host.joined_bridges import join_bridges

    bridge = own_bridge(bridge, http_addr)
    port = join_bridges(bridge, other, blocked=is_tested_for_loops(bridge, http_addr))
    wait_for_loop_test(port, http_addr)


@app.command("bridge-type")
def bridge_type(bridge: opt.NodeBridge = None, http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR) -> None:
    """Print the type of the network's bridge. Exits with 1 if there is none."""
    from weftnet.host.joined_bridges import type_of_bridge

    print(type_of_bridge(own_bridge(bridge, http_addr)))


def _split(
    words: list[str] | None, command: str, netns: str | None, pid: int | None
) -> tuple[list[str], list[str]]:
    """Split the arguments into addresses and containers. Containers come last, as in Weave Net."""
    *first, last = words or [""]
    addresses = [word for word in first if ADDRESS.fullmatch(word)]
    names = [word for word in first if not ADDRESS.fullmatch(word)]
    if words:
        is_address = ADDRESS.fullmatch(last) and ("/" in last or ":" in last or names)
        (addresses if is_address else names).append(last)
    if not names:
        raise ConfigError(f"{command}: no container given; see 'weft {command} --help'")
    if words != [*addresses, *names]:
        example = command_line("weft", command, *addresses, *names)
        raise ConfigError(f"{command}: the container comes last: {example}")
    if netns is not None and pid is not None:
        raise ConfigError("--pid: cannot be combined with --netns; give only one of them")
    if len(names) > 1 and (netns is not None or pid is not None):
        raise ConfigError(f"{command}: --pid and --netns describe one container; give one name")
    parse_specs(addresses)
    return addresses, list(dict.fromkeys(names))


def _for_each(containers: list[str], act: Callable[[str], None]) -> None:
    """Call ``act`` for each container, even after a failure. Exit with 1 if any call failed."""
    if len(containers) == 1:
        act(containers[0])
        return
    failed = False
    for container in containers:
        try:
            act(container)
        except AccessDeniedError, client.NodeUnreachableError:
            raise
        except WeftError as err:
            notify(f"{container}: {err}")
            failed = True
    if failed:
        raise typer.Exit(client.EXIT_REFUSED)


def _recorded(http_addr: str) -> list[dict[str, Any]]:
    """Return the attachments that have addresses, including those of stopped containers."""
    found = client.call_json(http_addr, "GET", "/attach")
    return [*found["Attachments"], *found.get("Stopped", ())]


def _addresses_in_environment(text: str, container: str, known: list[dict[str, Any]]) -> list[str]:
    """Return the addresses that ``weft attach`` takes from a container's WEAVE_CIDR."""
    if any(row["Container"] == container and row.get("Lasting") for row in known):
        from weftnet.cli.attaching import addresses_in_environment
        from weftnet.containers.runtimes.names import look_up

        with suppress(ConfigError):  # a detach must work even if the runtime is down
            return addresses_in_environment(text, look_up(container)) or []
    return []


def _attached(text: str, known: list[dict[str, Any]]) -> str:
    """Return the ID of an attached container, given its ID, a prefix of the ID, or its name."""
    from weftnet.containers.runtimes.names import UnknownContainerError, check_name

    check_name(text)
    matches = ids_with_prefix(text, known)
    if text in matches:
        return text
    # Only a runtime's IDs may be shortened, not names: if web1 is gone, "web1" must not mean web10.
    matches = {ident for ident in matches if RUNTIME_ID.fullmatch(ident)}
    if len(matches) > 1:
        raise ConfigError(f'detach: "{text}" matches {len(matches)} IDs; give a longer prefix')
    if matches:
        return matches.pop()
    try:
        return id_of_name(text, known)
    except UnknownContainerError:
        if "/" in text:
            raise
        # The container is not attached, or was gone before this node recorded it. Pass the text on,
        # and let the node decide.
        return text


def _print_remaining(
    http_addr: str, text: str, container: str, ifname: str, removed: list[str]
) -> None:
    """Print the addresses left after a detach, or that the container was not attached."""
    rows = _recorded(http_addr)
    left = [row for row in rows if (row["Container"], row["Interface"]) == (container, ifname)]
    if left:
        addresses = " ".join(left[0]["Addresses"])
        notify(f"{text} keeps {addresses}: weft detach --all {text}")
    elif not removed:
        notify(f"not attached here: {text}")  # not an error, because scripts detach twice


def _print(found: Any, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(found, indent=4))
    elif found:
        print(" ".join(cidr.partition("/")[0] for cidr in found))
