"""This module lists the commands that a node in a pod refuses, each with the Kubernetes way.

A pod gets its options from its variables, its peers from the Nodes, and its gateway at each start.
So its next start would undo these commands. Some would also end the container that they run in.
The API refuses the commands that are requests, and :mod:`weftnet.cli.pod` refuses the others.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.errors import ConfigError

UNINSTALL: Final = "to remove Weftnet, delete its manifest and apply uninstall.yaml"
RESTART: Final = "to restart the node, delete this pod"
_SETTINGS: Final = "in the ConfigMap weave-net-settings, and restart the DaemonSet"
_PEERS: Final = f"the peers are the Nodes; to list others instead, set KUBE_PEERS {_SETTINGS}"

_REMEDIES: Final = {
    **dict.fromkeys(("launch", "set", "reload"), f"set a variable or EXTRA_ARGS {_SETTINGS}"),
    **dict.fromkeys(("connect", "forget"), _PEERS),
    "expose": f"to let outside hosts see the pods' addresses, set NO_MASQ_CIDRS {_SETTINGS}",
    "hide": f"pods need a gateway; to choose its address, set WEAVE_EXPOSE_IP {_SETTINGS}",
    "stop": f"{RESTART}; {UNINSTALL}",
    "reset": f"to remove this host, drain and delete its Node; {UNINSTALL}",
    "hand-back": "apply Weave Net's manifest, delete this pod, and run it by 'kubectl debug'",
    "setup-cni": f"the node writes the CNI files itself; {UNINSTALL}",
}


def refusal(command: str) -> ConfigError:
    """Return the error for a command that the pod's next start would undo."""
    return ConfigError(
        f"{command}: the node runs in a pod, whose next start would undo this, so nothing was "
        f"changed; {_REMEDIES[command]}"
    )
