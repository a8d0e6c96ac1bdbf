"""Stores the *shared options* of a member, the launch options that all hosts must have in common.

A later launch that leaves these options out takes them from the stored file.

Ref: docs/guides/members.md#shared-options.
"""

from __future__ import annotations

import json

from weftnet.base.errors import ConfigError
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.options import shared
from weftnet.options.node import ControlOptions
from weftnet.state import key_files
from weftnet.state.key_files import KeyFiles


class SharedOptions:
    """Stores a node's shared options, once its router forwards frames and it has a member list.

    A start that fails stores nothing, so the next start finds the options that have worked.
    """

    def __init__(self, options: ControlOptions) -> None:
        self._options = options
        self._has_forwarded = self._is_stored = False
        self._storing = Reconciler("store the shared options", self._store, expected=(ConfigError,))
        self.run, self.roster_changed = self._storing.run, self._storing.request

    def router_started(self) -> None:
        """Record that the router has started to forward with these options."""
        self._has_forwarded = True
        self._storing.request()

    async def _store(self) -> None:
        if self._has_forwarded and not self._is_stored:
            self._is_stored = await run_in_thread(self._store_if_member)

    def _store_if_member(self) -> bool:
        files = KeyFiles(self._options.db_prefix)
        if has_list := files.has_list:
            store_shared(files, self._options)
        return has_list


def store_shared(files: KeyFiles, options: ControlOptions, *, with_range: bool = False) -> None:
    """Store the shared options that differ from their defaults. Blocks.

    If this file has no allocation range, a node keeps the range in its state file, which may be
    that of a network that the host has left. With ``with_range``, the range is therefore stored
    even if it is the default. Once the range is stored, later calls keep storing it.

    Raises:
        ConfigError: the file cannot be written.
    """
    before, settings = shared.read(files.shared), shared.offer(options)
    kept = shared.unusual(settings)
    if with_range or shared.RANGE in before:
        kept[shared.RANGE] = settings[shared.RANGE]
    if not kept:
        key_files.remove(files.shared)
    elif kept != before:
        key_files.write(files.shared, json.dumps(kept).encode())
