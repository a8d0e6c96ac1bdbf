"""The entry point of the router process: ``python -m weftnet.router``."""

from __future__ import annotations

import os
import sys

from weftnet.base import pinned_files
from weftnet.base.importing import importing
from weftnet.linux import core_dumps
from weftnet.linux.parent import die_with_parent
from weftnet.options.groups import is_encoded

die_with_parent()
if not is_encoded(sys.argv[1:]):
    # The supervisor of 0.6.0 passes option words. `weft router` parses them, and comes back here.
    os.execv(sys.executable, [sys.executable, "-P", "-m", "weftnet.cli", "router", *sys.argv[1:]])
with importing():
    from weftnet.base.stderr import queue_stderr
    from weftnet.base.watchdog import log_stacks_on_hang
    from weftnet.router.daemon import main

pinned_files.pin(pinned_files.ROUTER)
core_dumps.disable()
log_stacks_on_hang()
queue_stderr()
sys.exit(main(sys.argv[1]))
