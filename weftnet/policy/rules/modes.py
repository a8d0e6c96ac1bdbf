"""The two settings that change how policies are enforced: audit mode and ``own_node``. Sans-IO.

In audit mode, a connection that policies deny is counted and logged, but not blocked. The cluster's
setting is the default, and the label ``weft/policy`` on a namespace overrides it. The label alone
cannot put the Admin tier of ClusterNetworkPolicies into audit mode, because the owners of a
namespace must not be able to turn that tier off.
"""

from __future__ import annotations

from typing import Final

import msgspec

from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import Tier

#: The label of a namespace that sets the mode for its pods, and its values.
MODE_LABEL: Final = "weft/policy"
AUDIT: Final = "audit"
ENFORCE: Final = "enforce"


class Modes(msgspec.Struct, frozen=True):
    """The cluster-wide settings.

    With ``own_node``, a pod's egress policies also apply to its connections to its own node.
    """

    audit: bool = False
    own_node: bool = False

    def audited_tiers(self, namespace: Labels) -> frozenset[Tier]:
        """Return the tiers that are in audit mode for the pods of a namespace with these labels.

        If the mode label has any value other than ``audit``, all tiers are enforced.
        """
        mode = namespace.get(MODE_LABEL, AUDIT if self.audit else ENFORCE)
        if mode != AUDIT:
            return frozenset()
        return frozenset(Tier if self.audit else (Tier.NETWORK, Tier.BASELINE))
