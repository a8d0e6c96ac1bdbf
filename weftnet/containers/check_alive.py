"""Release of further addresses that were requested for an attached container with ``check-alive``.

Such addresses are allocated to the container's id, but are in no record of an attachment. Those of
containers that are not attached here end by :mod:`weftnet.containers.runtimes.unmanaged`.

Source of truth: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from weftnet.containers.allocations import Allocations
from weftnet.containers.host_access import HostAccess
from weftnet.containers.records import Attachment, has_link
from weftnet.ipam.mapping import numbers_of


class CheckAlive:
    """The addresses that end with a container. ``list_idents`` lists their owners; it may block."""

    def __init__(
        self, host: HostAccess, allocations: Allocations, list_idents: Callable[[], Collection[str]]
    ) -> None:
        self._host = host
        self._allocations = allocations
        self._list_idents = list_idents

    async def release(self, container: str, records: Iterable[Attachment]) -> None:
        """Release those of a container, unless one of its attachments in ``records`` exists.

        The addresses of the attachments themselves stay.

        Raises:
            WeftError: the state cannot be read or written.
        """
        own = [record for record in records if record.container == container]
        if any(map(has_link, own)) or container in self._allocations.other_ipams.idents:
            return
        attached = numbers_of(each for record in own for each in record.addresses)
        further = [one for one in await self._allocations.held(container) if one.ip not in attached]
        if further and container in await self._host.run(self._list_idents):
            for address in further:
                await self._allocations.release(container, address)
