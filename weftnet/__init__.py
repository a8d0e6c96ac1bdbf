"""Weftnet: a Layer-2 overlay network for containers.

In a checkout, the data plane (``router``, ``capture``, ``crypto``, ``native``) and ``cni`` are next
to this directory, with links here for mypy and editors. An installation has them inside.
"""

import os
import sys

# os.path, because pathlib would slow down the start of every command
if os.path.islink(os.path.join(__path__[0], "router")):  # noqa: PTH114, PTH118
    from weftnet._checkout import LinkFinder

    sys.meta_path.insert(0, LinkFinder)
