"""Tables without STRICT, for SQLite before 3.37, which does not support that keyword.

Tables are STRICT where SQLite supports it: its check of a file then also finds values of a wrong
type. A file may move between machines, so an older SQLite first rewrites the definitions of tables
that a newer one has made. Both kinds of table store rows alike.

Source of truth: sqlite.org, "STRICT Tables", section 4, and "ALTER TABLE", section 7.
"""

from __future__ import annotations

import sqlite3
from typing import Final

#: The texts to replace at the end of a definition, and their replacements.
_REPLACED: Final = ((") STRICT, WITHOUT", ") WITHOUT"), (") STRICT", ")"))


def supports_strict() -> bool:
    """Return whether this SQLite supports STRICT tables."""
    return sqlite3.sqlite_version_info >= (3, 37)


def without_strict(definition: str) -> str:
    """Remove STRICT from a CREATE TABLE statement."""
    for old, new in _REPLACED:
        definition = definition.replace(old, new)
    return definition


def drop_strict(connection: sqlite3.Connection) -> None:
    """Rewrite the definitions of all STRICT tables, in one transaction."""
    execute = connection.execute
    execute("PRAGMA writable_schema = ON")  # also makes SQLite ignore what it cannot parse
    execute("BEGIN IMMEDIATE")
    changed = execute(
        "UPDATE sqlite_master SET sql = replace(replace(sql, ?, ?), ?, ?) WHERE instr(sql, ?)",
        (*_REPLACED[0], *_REPLACED[1], _REPLACED[1][0]),
    ).rowcount
    if changed:
        (version,) = execute("PRAGMA schema_version").fetchone()
        execute(f"PRAGMA schema_version = {version + 1}")  # makes SQLite read them again
    execute("COMMIT")
    execute("PRAGMA writable_schema = OFF")
