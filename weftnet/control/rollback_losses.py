"""Lists the parts of a node's state that are lost when the host rolls back to Weave Net.

Ref: docs/migrate/hosts.md#roll-back.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Final

from weftnet.api.views.printable import printable
from weftnet.base.text import list_some
from weftnet.containers.persistent.entries import EntryStore
from weftnet.containers.records import AttachmentStore
from weftnet.ipam.address import Cidr
from weftnet.migration.return_state import ReturnedState
from weftnet.nameserver.store import NameStore
from weftnet.networks.store import NetworkStore
from weftnet.state.store import StateStore

_LISTED_MAX: Final = 20
_LONG_ID: Final = re.compile("([0-9a-f]{12})[0-9a-f]{52}")


def losses(store: StateStore, docker: Collection[str]) -> Iterator[str]:
    """Yield a line for each kind of loss. ``docker`` has the IDs of Docker's containers.

    Raises:
        ConfigError: the state cannot be read.
    """
    records = AttachmentStore(store).load()
    labels = {each.ident: each.label or each.container for each in records}

    def label(ident: str) -> str:
        return _LONG_ID.sub(r"\1", labels.get(ident, ident))

    returned = ReturnedState.of(store, docker)
    unseen = () if returned is None else sorted(returned.unseen)
    persistent = EntryStore(store).load()
    networks = [each.claim.settings for each in NetworkStore(store).own_claims()]
    names = {name for owned in NameStore(store).load().values() for name, _ in owned.rows}
    lists = {
        "Weave Net will know these addresses only from its state file, and not free them itself": [
            f"{Cidr(each.addr, each.prefix_len)} ({label(each.ident)})" for each in unseen
        ],
        "these containers are not attached again at their next start": sorted(
            {label(each.ident) for each in records if each.key in persistent}
        ),
        "these networks are no longer isolated": sorted(
            {each.name for each in networks if each.isolated}
        ),
        "these DNS names end, but for the host names of Docker's containers": sorted(
            name[:-1] for name in names if name.endswith(".")
        ),
    }
    for text, listed in lists.items():
        if listed:
            yield f"{text}: {printable(list_some(listed, _LISTED_MAX))}"
