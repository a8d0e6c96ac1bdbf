"""An index of attachment records, so that work on one container need not scan all records."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping

from weftnet.containers.records import Attachment, Key


class RecordIndex[V: Hashable](Mapping[V, list[Attachment]]):
    """A mapping from a value to the records that have the value, oldest first.

    ``values_of`` returns the values of a record, and must depend on nothing but the record. Any
    thread may call :meth:`find`.
    """

    def __init__(self, values_of: Callable[[Attachment], Iterable[V]]) -> None:
        self._values_of = values_of
        self._records: dict[V, dict[Key, Attachment]] = {}

    def __getitem__(self, value: V) -> list[Attachment]:
        return list(self._records[value].values())

    def __contains__(self, value: object) -> bool:
        return value in self._records

    def __iter__(self) -> Iterator[V]:
        return iter(self._records)

    def __len__(self) -> int:
        return len(self._records)

    def find(self, value: V) -> list[Attachment]:
        """List the records with a value; there may be none."""
        return self.get(value, [])

    def replace(self, key: Key, before: Attachment | None, record: Attachment | None) -> bool:
        """Update the index for a changed record. Return whether the record was or is indexed."""
        old, new = (set() if one is None else {*self._values_of(one)} for one in (before, record))
        for value in old - new:
            del self._records[value][key]
            if not self._records[value]:
                del self._records[value]
        if record is not None:
            for value in new:
                self._records.setdefault(value, {})[key] = record
        return bool(old or new)
