"""The variables of a pod that stand for options, with the names of Weave Net's manifests."""

import re
from collections.abc import Mapping
from typing import Final

from weftnet.base.ip import Family

#: The ConfigMap that has the variables of all pods.
SETTINGS: Final = "weave-net-settings"

#: The variables of the pods' range and prefix.
RANGES: Final = {Family.IPV4: "IPALLOC_RANGE", Family.IPV6: "IPALLOC_RANGE6"}

#: Variable → the option that it stands for. The options themselves read all other variables.
OPTIONS: Final = {
    "NODE_NAME": "--nickname",
    "IPALLOC_RANGE": "--ipalloc-range",
    "IPALLOC_RANGE6": "--ipalloc-range6",
    "IP_FAMILIES": "--ip-families",
    "IPALLOC_INIT": "--ipalloc-init",
    "CONN_LIMIT": "--conn-limit",
    "FULL_MESH_LIMIT": "--full-mesh-limit",
    "FLOOD_LIMIT": "--flood-limit",
    "POLICY_RESOLVERS": "--policy-resolvers",
    "WEAVE_METRICS_ADDR": "--metrics-addr",
}
#: Option → what stands for it in a pod.
_IN_A_POD: Final = {
    **{option: variable for variable, option in OPTIONS.items()},
    "--mtu": "WEAVE_MTU",
    "--port": "WEAVE_PORT",
    "--status-addr": "WEAVE_STATUS_ADDR",
    "--password-file": "the Secret weave-passwd",
    "--old-password-file": "the key weave-passwd-old of the Secret weave-passwd",
    "--no-password": "WEFT_NO_PASSWORD",
    "--plugin-dir": "the volume cni-bin",
    "--config-dir": "the volume cni-conf",
    "--db-prefix": "the volume state",
}
#: An option of ours, or a quoted command. Other programs' options are quoted, or have a ``=``.
_OPTION: Final = re.compile(r"(?<!\w)'[^']*'|(?<![\w/-])--[a-z][a-z0-9-]*+(?!=)")


def given_node_name(environ: Mapping[str, str]) -> str:
    """Return the Node's name, which Weave Net's manifests have in HOSTNAME; "" if none is set."""
    return environ.get("NODE_NAME", "").strip() or environ.get("HOSTNAME", "").strip().lower()


def in_pod_terms(text: str) -> str:
    """Reword a message about options of ``weft launch`` for a pod, which has no command line."""
    named = _OPTION.sub(lambda found: _IN_A_POD.get(found[0], found[0]), text)
    if any(each.startswith("--") for each in _OPTION.findall(named)):
        return f"{named}; a pod takes options from EXTRA_ARGS in the ConfigMap {SETTINGS}"
    return named
