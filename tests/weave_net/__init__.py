"""A stand-in for Weave Net in tests of whole nodes, since the tests run no router of Weave Net.

    host.code = WEAVE_NET     # before host.start_weft()

The host then runs the current code with the patch in ``sitecustomize.py``. That shows how a node
treats a peer without Weftnet's extensions. ``tests/vectors`` has the bytes of the real Weave Net.
"""

from pathlib import Path
from typing import Final

WEAVE_NET: Final = Path(__file__).parent
