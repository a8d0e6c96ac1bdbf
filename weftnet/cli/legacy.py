"""Handles the options and variables of Weave Net that Weftnet lacks, for old scripts.

An option that would change nothing is dropped with a warning. An option whose effect users rely on
ends the command with a hint, unless it is turned off, as in ``--proxy=false``. As in Weave Net, a
flag may be followed by "=true" or "=false".

Ref: docs/reference/scripting.md#legacy-options.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.go.booleans import parse_bool


class _Ignored(msgspec.Struct, frozen=True):
    """An option without effect: the reason, and whether the option has a value."""

    why: str
    takes_value: bool = True


_OVS: Final = "Weftnet does not use Open vSwitch"
_DOCKER: Final = "the node uses Docker's socket /var/run/docker.sock"
_SOCKETS: Final = "the sockets of the Docker driver are always in /run/docker/plugins; omit it"
_SWARM: Final = "there is no plugin for Swarm; outside of Swarm, run containers with --net=weave"
_PROXY: Final = "there is no Docker proxy; omit it, and run containers with --net=weave"
_NAMES: Final = f"{_PROXY} and --network-alias NAME"
_CLOUD: Final = "there is no hosted discovery; name a peer to connect to"

#: Maps each flag of Weave Net that is on by default in Weftnet to the flag that turns it off.
INVERTED: Final[dict[str, str]] = {"--plugin": "--no-docker-plugin"}

#: A flag of release 0.6.0. Its users have it in weft.env, from which an upgrade removes it.
NO_SNOOPING: Final = "--no-multicast-snooping"

IGNORED: Final[dict[str, _Ignored]] = {
    NO_SNOOPING: _Ignored("multicast always reaches every host", takes_value=False),
    "--profile": _Ignored("use an external profiler, such as perf or py-spy"),
    "--datapath": _Ignored(_OVS),
    "--no-bridged-fastdp": _Ignored(_OVS, takes_value=False),
    "--docker-api": _Ignored(_DOCKER),
    "--min-protocol-version": _Ignored("the node always refuses version 1 of the mesh protocol"),
    "--no-restart": _Ignored("the service manager restarts the node", takes_value=False),
}

REJECTED: Final[dict[str, str]] = {
    "--awsvpc": "VPC routing is not supported; omit it to use the overlay",
    **dict.fromkeys(("--peer-discovery-url", "--token", "--advertise-address"), _CLOUD),
    **dict.fromkeys(("--plugin-v2", "--plugin-v2-multicast"), _SWARM),
    **dict.fromkeys(("--plugin-socket", "--plugin-mesh-socket"), _SOCKETS),
    **dict.fromkeys(
        ("--hostname-from-label", "--hostname-match", "--hostname-replacement"), _NAMES
    ),
    **dict.fromkeys(
        (
            *("--proxy", "-H", "--rewrite-inspect", "--no-default-ipalloc"),
            *("--no-rewrite-hosts", "--tls", "--tlscacert", "--tlscert", "--tlskey"),
            *("--tlsverify", "--without-dns", "--no-multicast-route"),
        ),
        _PROXY,
    ),
}

#: Maps each variable of the script ``weave`` to the reason why it has no effect. These variables
#: only cause a warning, because they may be meant for another program.
_IGNORED_VARIABLES: Final[dict[str, str]] = {
    **dict.fromkeys(
        (
            *("WEAVE_VERSION", "DOCKERHUB_USER", "WEAVE_CONTAINER_NAME", "WEAVE_DOCKER_ARGS"),
            *("WEAVEEXEC_DOCKER_ARGS", "DOCKER_CLIENT_ARGS", "COVERAGE"),
        ),
        "weft does not run the node in a Docker container",
    ),
    **dict.fromkeys(("PROXY_HOST", "DOCKER_CLIENT_HOST", "ORIG_DOCKER_HOST"), _PROXY),
    **dict.fromkeys(("DOCKER_BRIDGE_IP", "DNS_ADDRESS"), "give --dns-listen-address"),
    "DNS_DOMAIN": "give --dns-domain",
    "WEAVE_NO_BRIDGED_FASTDP": _OVS,
    "AWSVPC": REJECTED["--awsvpc"],
}
_IGNORED_IN_A_POD: Final = {
    "DB_PREFIX": "the node uses the volume state; to take over Weave Net's file from another path, "
    "give --adopt-db in EXTRA_ARGS",
}


def variable_warnings(environ: Mapping[str, str], *, in_pod: bool) -> list[str]:
    """Return a warning for each variable that is set and lacks the effect it has in Weave Net."""
    ignored = _IGNORED_VARIABLES | (_IGNORED_IN_A_POD if in_pod else {})
    return [f"{name} has no effect: {why}" for name, why in ignored.items() if environ.get(name)]


def strip_legacy(
    arguments: Sequence[str], flags: Collection[str] = (), valued: Collection[str] = ()
) -> tuple[list[str], list[str]]:
    """Return the arguments without the ignored options, and a warning for each ignored option.

    ``flags`` are the command's options that take no value; a flag with "=false" is dropped as well.
    ``valued`` are its options that take a value. The argument after such an option always stays,
    even if it looks like an ignored option.

    Raises:
        ConfigError: an option is rejected, or a flag has an invalid value.
    """
    kept: list[str] = []
    warnings: list[str] = []
    left = list(arguments)
    while left:
        argument = left.pop(0)
        if argument == "--":
            return [*kept, argument, *left], warnings
        if argument in valued:
            kept += [argument, *left[:1]]
            del left[:1]
            continue
        name, equals, value = argument.partition("=")
        if (opposite := INVERTED.get(name)) is not None:
            kept = [each for each in kept if each != opposite]  # the last of the two flags wins
            kept += [opposite] if equals and not _is_on(name, value or "false") else []
            continue
        if (hint := REJECTED.get(name)) is not None:
            if equals and (not value or parse_bool(value) is False):
                continue
            raise ConfigError(f"{name}: {hint}")
        if equals and name in flags:
            kept += [name] if _is_on(name, value) else []
            continue
        if (ignored := IGNORED.get(name)) is None:
            kept.append(argument)
            continue
        warnings.append(f"{name} has no effect: {ignored.why}")
        if ignored.takes_value and not equals and left and not left[0].startswith("-"):
            left.pop(0)
    return kept, warnings


def _is_on(name: str, value: str) -> bool:
    if (on := parse_bool(value)) is None:
        raise ConfigError(f"{name}: {value!r} is neither true nor false; omit the value")
    return on
