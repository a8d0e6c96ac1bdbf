"""Declares and reads the environment variables of a node.

A variable that Weave Net also has keeps its name. A variable that sets an option is part of that
option's declaration in :mod:`weftnet.options.node`. The variables of pods that have no option are
declared here.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from weftnet.base.errors import ConfigError
from weftnet.base.go.booleans import parse_bool
from weftnet.base.ip import Family
from weftnet.options.declaration import Chart, Option, declared
from weftnet.options.node import LaunchOptions

#: The name of the ConfigMap from which all pods get their variables.
SETTINGS: Final = "weave-net-settings"
#: The names of the variables for the password and for the previous password.
SECRETS: Final = ("WEAVE_PASSWORD", "WEAVE_PASSWORD_OLD")

_LAUNCH: Final = declared(LaunchOptions)
#: The names of the variables for the pods' IPv4 range and IPv6 prefix.
RANGES: Final = {
    Family.IPV4: _LAUNCH["ipalloc_range"].pod,
    Family.IPV6: _LAUNCH["ipalloc_range6"].pod,
}
METRICS_ADDR: Final = _LAUNCH["metrics_addr"]

#: The options that have a variable. :func:`_declare` appends the variables without an option.
DECLARED: Final = [each for each in _LAUNCH.values() if each.variable]


def _declare(variable: str, default: str | bool, text: str, **attributes: Any) -> Option:
    DECLARED.append(Option("", default, text, pod=variable, kind=type(default), **attributes))
    return DECLARED[-1]


PASSWORD_DIR: Final = _declare(
    "WEAVE_PASSWORD_DIR",
    "",
    "Directory where the Secret weave-passwd is mounted. WEAVE_PASSWORD overrides the "
    "Secret's password.",
    show_default="set by the manifest",
)
REVISION: Final = _declare(
    "POD_REVISION",
    "",
    "The pod's label controller-revision-hash. An update reaches the other Nodes only after one "
    "Node runs this revision.",
    show_default="set by the manifest",
)
KUBE_PEERS: Final = _declare(
    "KUBE_PEERS", "", "Peers to connect to, separated by spaces.", show_default="the other Nodes"
)
ALLOWED_PEERS: Final = _declare(
    "ALLOWED_PEERS",
    "",
    "Addresses and CIDRs of hosts outside the cluster that may join it while it has no password.",
    show_default="the outside peers that were kept in a migration from Weave Net",
    chart=Chart("allowedPeers", schema={"pattern": r"^\S+$"}, separator=" "),
)
EXPOSE_IP: Final = _declare(
    "WEAVE_EXPOSE_IP",
    "",
    "The bridge's address, as a CIDR.",
    show_default="a free address of the range",
)
CHECK_POD_CIDR: Final = _declare(
    "CHECK_POD_CIDR", True, "Warn if the Node's podCIDR is outside IPALLOC_RANGE or IPALLOC_RANGE6."
)
RAISE_NEIGHBOUR_LIMITS: Final = _declare(
    "RAISE_NEIGHBOUR_LIMITS",
    True,
    "Raise gc_thresh2 and gc_thresh3 of the host's ARP and NDP tables, if they have the kernel's "
    "defaults.",
    chart=Chart("host.raiseNeighbourLimits"),
)
HAIRPIN_MODE: Final = _declare("HAIRPIN_MODE", True, "Let a pod reach itself through a Service.")
EXTRA_PLUGINS: Final = _declare("CNI_EXTRA_PLUGINS", "", "Further CNI plugins, as a JSON list.")
PLUGIN_DIR: Final = _declare(
    "WEAVE_CNI_PLUGIN_DIR", "", "Directory of the CNI plugins.", show_default="/opt/cni/bin"
)
CONFIG_DIR: Final = _declare(
    "WEAVE_CNI_CONFIG_DIR", "", "Directory of the CNI configuration.", show_default="/etc/cni/net.d"
)
EXTRA_ARGS: Final = _declare("EXTRA_ARGS", "", "More options of weft launch, quoted as in a shell.")

#: The options with a variable, except flags. A message cannot replace a flag by the bare name of
#: its variable, because the variable would need a value, 0 or 1.
_VALUED: Final = [each for each in DECLARED if each.name and each.kind is not bool]
#: Maps each variable that only pods read to the option that takes its value.
OPTIONS: Final = {each.pod: each.name for each in _VALUED if each.pod}
#: Maps an option to the name by which messages refer to it in a pod.
_POD_TERMS: Final = {
    **{each.name: each.variable for each in _VALUED if not each.if_set},
    **{each.name: each.pod_term for each in _LAUNCH.values() if each.pod_term},
    "--plugin-dir": "the volume cni-bin",  # these two are options of weft setup-cni
    "--config-dir": "the volume cni-conf",
}
#: Matches one of our options, or a whole command in single quotes. Messages write other programs'
#: options in quotes or with a ``=``, so that these are not replaced.
_OPTION: Final = re.compile(r"(?<!\w)'[^']*'|(?<![\w/-])--[a-z][a-z0-9-]*+(?!=)")


def read_text(option: Option, environ: Mapping[str, str]) -> str:
    """Return the text of a pod's variable, or else its default in pods.

    For an option, "" means that the default of hosts applies.
    """
    default = option.pod_default if option.name else option.default
    return environ.get(option.pod, "").strip() or ("" if default is None else str(default))


def read_flag(option: Option, environ: Mapping[str, str]) -> bool:
    """Return a pod's boolean variable. Raises ConfigError if it is neither true nor false."""
    text = read_text(option, environ) or "0"
    if (value := parse_bool(text)) is None:
        raise ConfigError(f"{option.pod}: {text!r} is neither true nor false; give 1 or 0")
    return value


def given_node_name(environ: Mapping[str, str]) -> str:
    """Return the Node's name from NODE_NAME, or from HOSTNAME as in Weave Net; "" if unset."""
    return environ.get("NODE_NAME", "").strip() or environ.get("HOSTNAME", "").strip().lower()


def in_pod_terms(text: str) -> str:
    """Replace the options in a message by the variables or volumes that set them in a pod."""
    named = _OPTION.sub(lambda found: _POD_TERMS.get(found[0], found[0]), text)
    if any(each.startswith("--") for each in _OPTION.findall(named)):
        return f"{named}; a pod takes options from EXTRA_ARGS in the ConfigMap {SETTINGS}"
    return named
