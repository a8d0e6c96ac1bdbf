"""Weftnet: a Layer-2 overlay network for containers.

In a checkout, the data plane (``router``, ``capture``, ``crypto``, ``native``) and ``cni`` are next
to this directory, which has symbolic links to them for mypy and editors. In an installation they
are ordinary subpackages.
"""

import os
import sys

# This file uses os.path, because importing pathlib would slow down the start of every command.
if os.path.islink(os.path.join(__path__[0], "router")):  # noqa: PTH114, PTH118
    from weftnet._checkout import LinkFinder

    sys.meta_path.insert(0, LinkFinder)
