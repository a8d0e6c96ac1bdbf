"""``python -m weftnet.router``: the router process."""

from __future__ import annotations

import sys

from weftnet.base.importing import importing
from weftnet.linux import core_dumps

with importing():
    from weftnet.router.daemon import main

core_dumps.disable()
sys.exit(main())
