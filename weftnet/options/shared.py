"""Handles the shared options, which a joining host takes from the host that invited it.

The shared options are the port, the allocation range, the IPv6 prefix, the IP families and the DNS
domain. The inviter's values never replace an option that the user has given. A given range, prefix
or domain has to equal the network's, except that a host may turn allocation off. The port and the
families may differ.

Every member stores the values that it runs with, and keeps using a stored value if a later
launch omits the option. In this module, ``given`` are the field names of the options that the
user has set.

Ref: docs/guides/members.md#shared-options.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Container, Mapping
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final

from weftnet.base.errors import ConfigError, OptionError
from weftnet.base.log import kv
from weftnet.options.common import DEFAULT_RANGE
from weftnet.options.declaration import declared
from weftnet.options.node import ControlOptions

log = logging.getLogger(__name__)

FIELDS: Final = ("port", "ipalloc_range", "ipalloc_range6", "ip_families", "dns_domain")
RANGE: Final = "--ipalloc-range"
_FAMILIES: Final = "--ip-families"
_OF_ADDRESSES: Final = FIELDS[1:4]
_STRICT: Final = ("ipalloc_range", "ipalloc_range6", "dns_domain")
_DECLARED: Final = {field: declared(ControlOptions)[field] for field in FIELDS}

#: The values of shared options, by option name, such as ``--port``.
Settings = Mapping[str, str]


def offer(options: ControlOptions) -> dict[str, str]:
    """Return the values of a node's shared options, to be offered to invited hosts."""
    return {each.name: _value(options, field) for field, each in _DECLARED.items()}


def words(options: ControlOptions) -> list[str]:
    """List a node's shared options that differ from their defaults, as on a command line."""
    return [f"{name}={value}" for name, value in unusual(offer(options)).items()]


def take(options: ControlOptions, given: Container[str], offered: Settings) -> dict[str, str]:
    """Return the offered values that a joining node takes: those neither given nor the default.

    Raises:
        OptionError: a given option contradicts the network's.
    """
    fields = _relevant_fields(options, offered)
    _compare(options, [each for each in fields if each in given], offered, "leave the option out")
    names = (_DECLARED[field].name for field in fields if field not in given)
    return unusual({name: offered[name] for name in names})


def check_running(options: ControlOptions, offered: Settings) -> None:
    """Raise OptionError if a running node's options contradict a network's settings."""
    remedy = (
        "run 'weft stop', and then this command again; only if the range is in use, run "
        "'weft reset', which disconnects the host's containers"
    )
    _compare(options, _relevant_fields(options, offered), offered, remedy)


def applied[Options: ControlOptions](
    options: Options, given: Container[str], taken: Settings
) -> Options:
    """Return ``options`` with the ``taken`` values. Raises ConfigError for an invalid value."""
    changes: dict[str, Any] = {}
    if "ipalloc_range6" in given and not options.ipalloc_range6:
        # The user has turned the prefix off, and the network's families would need a prefix.
        taken = {name: text for name, text in taken.items() if name != _FAMILIES}
    for field in _relevant_fields(options, taken):
        if field not in given:
            option = _DECLARED[field]
            text = taken[option.name]
            if not text.isprintable() or (option.kind is int and not text.isdecimal()):
                raise OptionError(option.name, f"the network's value {text!r} is not valid")
            changes[field] = option.validate(int(text) if option.kind is int else text)
    return replace(options, **changes)


def read(path: Path) -> dict[str, str]:
    """Return the settings that a host has stored. Raises ConfigError."""
    try:
        found = json.loads(path.read_bytes())
        return {str(name): str(value) for name, value in found.items()}
    # The node itself reports a PermissionError later.
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return {}
    except OSError as err:
        raise ConfigError(f"--db-prefix: cannot read {path}: {err.strerror}") from err
    except (ValueError, AttributeError, RecursionError) as err:
        message = "the network's options are damaged; remove the file, and give another host's"
        log.warning(message, extra=kv(file=path, err=err))
        return {}


def _value(options: ControlOptions, field: str) -> str:
    value = getattr(options, field)
    return DEFAULT_RANGE if value is None else str(value)


def unusual(settings: Settings) -> dict[str, str]:
    """Return the settings that differ from their defaults."""
    usual = offer(ControlOptions())
    return {name: value for name, value in settings.items() if value != usual[name]}


def _relevant_fields(options: ControlOptions, offered: Settings) -> list[str]:
    """List the offered fields. A node that allocates no addresses skips the address options."""
    skipped = _OF_ADDRESSES if options.ipalloc_range == "" else ()
    return [each for each in FIELDS if each not in skipped and _DECLARED[each].name in offered]


def _compare(options: ControlOptions, fields: list[str], offered: Settings, remedy: str) -> None:
    has_range = offered.get(RANGE) != ""
    for field in fields:
        name, ours = _DECLARED[field].name, _value(options, field)
        is_strict = field in _STRICT and (has_range or field not in _OF_ADDRESSES)
        if is_strict and _canonical(ours) != _canonical(theirs := offered[name]):
            problem = f"the network has {theirs or 'none'}, but this host {ours or 'none'}"
            raise OptionError(name, f"{problem}; {remedy}. The token is not used up")


def _canonical(text: str) -> str:
    with suppress(ValueError):
        return str(ip_network(text.strip(), strict=False))
    return text.strip().strip(".").lower()
