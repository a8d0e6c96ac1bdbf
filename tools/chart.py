"""The generator of those parts of the Helm chart that derive from the declared options.

tools/reference.py writes the generated files. A chart value that is at its default sets no
environment variable, so the pods' ConfigMap can still set that variable.
"""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from weftnet.options.declaration import Chart, Option
from weftnet.options.variables import DECLARED

#: Marks the generated properties of the schema, since JSON has no comments.
_GENERATED: Final = {"$comment": "generated"}
_WIDTH: Final = 120


class Value(NamedTuple):
    """A value of the chart. The template sets its variable to ``text`` if ``condition`` holds."""

    option: Option
    path: str
    help: str
    default: object
    schema: dict[str, object]
    condition: str
    text: str


def _value(option: Option, chart: Chart) -> Value:
    section, _, key = chart.path.rpartition(".")
    # with --reuse-values, the values of an older release may lack the section
    given = f"(.Values.{section}).{key}" if section else f".Values.{key}"
    default, condition, text = "", given, given
    if option.kind is bool:
        is_on = option.pod_default or option.default
        default, schema = is_on != chart.inverted, {"type": "boolean"}
        condition, text = f'eq (toString {given}) "{json.dumps(not default)}"', str(int(not is_on))
    elif chart.separator:
        default, schema = [], {"type": "array", "items": {"type": "string", **chart.schema}}
        text = f'(join "{chart.separator}" {given})'
    elif chart.unset is not None or option.kind in (int, int | None):
        default, text = chart.unset, f"(int {given})"
        limits = {"minimum": option.min, "maximum": option.max}
        schema = {"type": ["integer", "null"] if default is None else "integer", **chart.schema}
        schema |= {name: limit for name, limit in limits.items() if limit is not None}
        condition = f'not (kindIs "invalid" {given})'
        if default is not None:
            condition = f"and ({condition}) (ne {text} {default})"
    elif option.choices:
        schema = {"enum": ["", *option.choices]}
    else:
        schema = {"type": "string", **chart.schema}
    return Value(option, chart.path, chart.help or option.help, default, schema, condition, text)


VALUES: Final = [_value(each, each.chart) for each in DECLARED if each.chart]


def variables() -> Iterator[str]:
    """Yield the lines of the template that put the values' variables into ``$set``."""
    for each in VALUES:
        assignment = f'$_ := set $set "{each.option.variable}" {each.text}'
        yield "{{- if " + each.condition + " }}{{ " + assignment + " }}{{ end }}"


def defaults() -> dict[str, list[str]]:
    """Return the lines of values.yaml by their section; "values" is the top level."""
    found: dict[str, list[str]] = {}
    for each in VALUES:
        section, _, key = each.path.rpartition(".")
        lines = [f"# {line}" for line in textwrap.wrap(each.help, _WIDTH)]
        lines.append(f"{key}: {json.dumps(each.default)}")
        found.setdefault(section or "values", []).extend(lines)
    return found


def schema(text: str) -> str:
    """Return the text of values.schema.json with its generated properties replaced."""
    root = json.loads(text, object_hook=_without_generated)
    for each in VALUES:
        section, _, key = each.path.rpartition(".")
        parent = root["properties"][section] if section else root
        parent["properties"][key] = _GENERATED | each.schema
    for each in (*root["properties"].values(), *root["definitions"].values()):
        _allow_null(each)
    return _json(root) + "\n"


def _allow_null(shape: dict[str, Any]) -> None:
    """Let a value and its members be null, which Helm removes only where it has a default."""
    for key, null in (("type", "null"), ("enum", None)):
        if key in shape:
            listed = shape[key] if isinstance(shape[key], list) else [shape[key]]
            shape[key] = list(dict.fromkeys([*listed, null]))
    for member in (*shape.get("properties", {}).values(), shape.get("additionalProperties")):
        if isinstance(member, dict):
            _allow_null(member)


def _without_generated(members: dict[str, Any]) -> dict[str, Any]:
    return {
        key: each
        for key, each in members.items()
        if not (isinstance(each, dict) and _GENERATED.items() <= each.items())
    }


def _json(value: object, indent: str = "", label: str = "") -> str:
    """Format JSON, with each object on one line if it fits."""
    line = f"{indent}{label}{json.dumps(value)}"
    if len(line) < _WIDTH or not isinstance(value, dict):
        return line
    members = ",\n".join(_json(each, f"{indent}  ", f'"{key}": ') for key, each in value.items())
    return f"{indent}{label}{{\n{members}\n{indent}}}"
