"""The variables of a pod that stand for options, with the names of Weave Net's manifests."""

from typing import Final

#: Variable → the option that it stands for. The options themselves read all other variables.
OPTIONS: Final = {
    "NODE_NAME": "--nickname",
    "IPALLOC_RANGE": "--ipalloc-range",
    "IPALLOC_INIT": "--ipalloc-init",
    "CONN_LIMIT": "--conn-limit",
    "WEAVE_METRICS_ADDR": "--metrics-addr",
}
