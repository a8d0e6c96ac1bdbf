"""The documents of a YAML file, with the line numbers of their parts. Sans-IO.

JSON is YAML, too. What YAML allows but Kubernetes refuses is refused here with its line: a key that
appears twice, and text that YAML reads as something else. Nested aliases let a short file expand to
a huge object, so the size of the object is limited.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec
import yaml

from weftnet.base.errors import ConfigError
from weftnet.base.text import EncodingError, decode_text

#: Maximum number of values in a file. An export of 5,000 pods has about 3 million.
VALUES_MAX: Final = 5_000_000
#: Maximum number of aliases that are expanded.
_ALIASES_MAX: Final = 10_000
_TIMESTAMP: Final = "tag:yaml.org,2002:timestamp"

#: A location in a document: keys of mappings and indexes of sequences.
Path = Sequence[str | int]


class _Loader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]
    """A loader that reads timestamps as strings, as Kubernetes does."""

    yaml_implicit_resolvers: Final = {
        first: [(tag, pattern) for tag, pattern in found if tag != _TIMESTAMP]
        for first, found in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


class Document(msgspec.Struct, frozen=True):
    """One document of a file; ``value`` is made of dictionaries, lists, text and numbers."""

    value: Any
    root: Any
    file: str

    def error(self, path: Path, reason: str) -> ConfigError:
        """Return an error with the line number of a part of the document."""
        return ConfigError(f"{self.file}, line {self.line(path)}: {dotted(path)}{reason}")

    def line(self, path: Path = ()) -> int:
        """Return the line of a part, or of the nearest part around it that exists."""
        node, line = self.root, int(self.root.start_mark.line) + 1
        for step in path:
            found = None
            if isinstance(node, yaml.MappingNode):
                found = next((pair for pair in node.value if pair[0].value == step), None)
            elif isinstance(node, yaml.SequenceNode) and isinstance(step, int):
                found = (node.value[step],) * 2 if step < len(node.value) else None
            if found is None:
                break
            line, node = int(found[0].start_mark.line) + 1, found[1]
        return line


def dotted(path: Path) -> str:
    """Return a path as users write it, with a colon at its end; "" for the whole document."""
    text = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path)
    return f"{text.lstrip('.')}: " if text else ""


def read_documents(content: bytes, file: str) -> Iterator[Document]:
    """Yield the documents of a file; empty ones are left out.

    Raises:
        ConfigError: the file is not YAML; the message names the line.
    """
    try:
        text = decode_text(content)
        loader = _Loader(text)
    except EncodingError as err:
        raise ConfigError(f"{file}: {err}") from err
    except yaml.YAMLError as err:
        raise ConfigError(f"{file}: {_reason(err, '')}") from err
    limits = _Limits(file)
    try:
        while loader.check_node():
            root = loader.get_node()
            limits.check(root)
            value = loader.construct_document(root)
            if value is not None:
                yield Document(value, root, file)
    except yaml.YAMLError as err:
        raise ConfigError(f"{file}{_place(err)}: {_reason(err, text)}") from err
    except RecursionError as err:
        raise ConfigError(f"{file}: it is nested too deeply") from err
    except ValueError as err:  # a number or time that is written in a valid form but cannot exist
        raise ConfigError(f"{file}: {err}") from err
    finally:
        loader.dispose()


class _Limits:
    """A count of the values in a file, which detects an oversized object early."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._values = 0
        self._aliases = 0

    def check(self, root: Any) -> None:
        """Check all nodes of a document.

        Raises:
            ConfigError: the document has a key twice, or the file is too large.
        """
        seen: set[int] = set()
        ahead = [root]
        while ahead:
            node = ahead.pop()
            self._values += 1
            if not isinstance(node, yaml.CollectionNode):
                continue
            self._aliases += id(node) in seen
            seen.add(id(node))
            if self._values > VALUES_MAX or self._aliases > _ALIASES_MAX:
                raise ConfigError(f"{self._file}: it is too large, or refers to itself")
            if isinstance(node, yaml.MappingNode):
                self._check_keys(node)
                ahead += (value for _, value in node.value)
            else:
                ahead += node.value

    def _check_keys(self, node: Any) -> None:
        keys: set[Any] = set()
        for key, _ in node.value:
            where = f"{self._file}, line {key.start_mark.line + 1}"
            if not isinstance(key, yaml.ScalarNode):
                raise ConfigError(f"{where}: a key is not text")
            if key.value in keys:
                raise ConfigError(f"{where}: the key {key.value[:64]!r} appears twice")
            keys.add(key.value)


def _place(err: yaml.YAMLError) -> str:
    mark = getattr(err, "problem_mark", None)
    return "" if mark is None else f", line {mark.line + 1}"


def _reason(err: yaml.YAMLError, text: str) -> str:
    """Return the reason why ``text`` is not YAML, in one line."""
    mark = getattr(err, "problem_mark", None)
    if mark is not None:
        lines = text.splitlines()
        line = lines[mark.line] if mark.line < len(lines) else ""
        if "\t" in line[: len(line) - len(line.lstrip())]:
            return "the line begins with a tab; indent it by spaces"
    reason = getattr(err, "problem", None) or getattr(err, "reason", None) or str(err)
    return f"it is not valid YAML: {reason}"
