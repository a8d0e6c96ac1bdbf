"""Write the generated parts of manual and Helm chart: ``python tools/reference.py DIRECTORY``.

DIRECTORY takes the pages of docs/, and ``deploy`` next to it takes the chart's files.

Commands and counters are read from the imported code. Metrics exist only while a running
node is scraped, so their declarations are read from the source.
"""

from __future__ import annotations

import ast
import importlib
import json
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import chart
from manual import default_of, leaves, options_of, spellings, synopsis, visible_commands

from weftnet.contract.counters import DROP_REASONS, Counter
from weftnet.options.declaration import Option
from weftnet.options.variables import DECLARED

_ROOT: Final = Path(__file__).resolve().parent.parent
_NOTICE: Final = "<!-- Generated from the code by `make reference`. Do not edit. -->"
#: Commands that take options of ``weft launch``, which are described only there.
_PARTS_OF_LAUNCH: Final = ("control", "router")
_CHART: Final = "../deploy/helm/weftnet"
#: A generated part of a file that is otherwise edited.
_PART: Final = re.compile(
    r"(?m)^(?P<begin>(?P<indent> *).*Begin (?P<part>\w+), generated.*\n)"
    r"(?:.*\n)*?(?=.*End of generated)"
)
_METRIC_NAME: Final = re.compile(r"""f?['"](weft|weave)_""")


def _table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    lines.insert(1, "|---" * lines[0].count(" |") + "|")
    return "\n".join(lines)


def _code(text: str) -> str:
    """Format text as code. Renderers disagree on an escaped bar in backticks within a table."""
    return f"<code>{text.replace('|', '&#124;')}</code>" if "|" in text else f"`{text}`"


def _prose(text: str) -> str:
    """Turn a help text into one line of Markdown, with options as code."""
    plain = re.sub(r"\\?([\[\]*])", r"\\\1", " ".join(text.split()))
    plain = plain.replace("<", "&lt;").replace("|", "&#124;")
    code = r"'(weft [^']+)'|(?<![\w`-])--[a-z][a-z0-9-]*"
    return re.sub(code, lambda found: f"`{found[1] or found[0]}`", plain)


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


# ---- commands ------------------------------------------------------------------------------------


def commands() -> Iterator[str]:
    """Yield the paragraphs of the page of commands."""
    shown = visible_commands()
    yield "# Commands and options"
    yield (
        "`weft COMMAND --help` and `man weft COMMAND` show the same texts. `weft` exits with 0 on "
        "success, 1 on an error, and 2 if the node was launched but does not run "
        "([all exit codes](scripting.md#exit-codes)). "
        "[Some variables](variables.md) have no option."
    )
    yield _table(
        ("Command", "Purpose"),
        (
            (f"[`weft {name}`](#weft-{name.replace(' ', '-')})", _prose(command.short_help))
            for name, command in leaves(shown)
        ),
    )
    for name, command in leaves(shown):
        yield f"## weft {name}"
        yield f"    weft {name} {synopsis(command)}".rstrip()
        yield from _description(command.help)
        options = options_of(command)
        if name in _PARTS_OF_LAUNCH:
            described = [_option(each) for each in options_of(shown["launch"])]
            shared = ", ".join(_code(o.opts[0]) for o in options if _option(o) in described)
            yield f"As for [`weft launch`](#weft-launch): {shared}."
            options = [each for each in options if _option(each) not in described]
        yield from _options(options)


def _description(text: str) -> Iterator[str]:
    examples: list[str] = []
    for paragraph in text.replace("\b\n", "").strip().split("\n\n"):
        if paragraph.startswith("  "):
            examples += [f"  {line}" for line in paragraph.splitlines()]
            continue
        if examples:
            yield "\n".join(examples)
            examples = []
        yield _prose(paragraph)
    if examples:
        yield "\n".join(examples)


def _options(options: list[Any]) -> Iterator[str]:
    panels: dict[str, list[Any]] = {}
    for option in options:
        panel = option.rich_help_panel
        panels.setdefault(panel if isinstance(panel, str) else "Options", []).append(option)
    for panel, members in panels.items():
        yield _table((panel, "Meaning"), map(_option, members))


def _option(option: Any) -> tuple[str, str]:
    meaning = _prose(option.help or "")
    if default := default_of(option):
        meaning += f" Default: {_prose(default) if ' ' in default else _code(default)}."
    if option.envvar:
        meaning += f" Variable: `{option.envvar}`."
    return ", ".join(map(_code, spellings(option))), meaning


# ---- variables and the chart's values ------------------------------------------------------------


def _variables(*, pod: bool) -> list[str]:
    """Return the table of the variables that only pods read, or of those that all nodes read."""
    rows = (_variable(each) for each in DECLARED if bool(each.pod) == pod)
    return ["", _table(("Variable", "Option", "Meaning", "Default"), rows), ""]


def _variable(option: Option) -> tuple[str, ...]:
    meaning, words = option.help.partition(". ")[0].rstrip("."), option.name
    default = option.default if option.pod_default is None else option.pod_default
    shown = option.pod_show_default or (option.show_default if default == option.default else "")
    # an empty variable counts as not set
    meaning = re.sub(r'; "" .*', "", meaning)
    if option.if_set:
        (words,), shown = option.words(option.if_set[1]), "not set"
        meaning += ". Any value counts, even 0, as in Weave Net"
    elif option.kind is bool:
        meaning, default = f"`1`: {meaning}", int(default)
    elif option.choices:
        meaning += f": {', '.join(map(_code, option.choices))}"
    shown = _prose(shown) or ("none" if default in ("", None) else _code(str(default)))
    return _code(option.variable), words and _code(words), f"{_prose(meaning)}.", shown


def _values() -> list[str]:
    rows = (
        (_code(v.path), _code(v.option.variable), _prose(v.help), _code(json.dumps(v.default)))
        for v in chart.VALUES
    )
    return ["", _table(("Value", "Variable", "Meaning", "Default"), rows), ""]


def _filled(name: str, parts: dict[str, list[str]]) -> str:
    """Return a file of the repository, with new lines between the comments around each part."""

    def fill(found: re.Match[str]) -> str:
        lines = (f"{found['indent']}{line}\n" for line in parts.pop(found["part"], ()))
        return found["begin"] + "".join(lines)

    text = _PART.sub(fill, (_ROOT / "docs" / name).read_text(encoding="utf-8"))
    if parts:
        sys.exit(f"{name}: add the comments 'Begin {min(parts)}, generated' and 'End of generated'")
    return text


# ---- metrics -------------------------------------------------------------------------------------


class _Metric(NamedTuple):
    name: str
    kind: str
    labels: tuple[str, ...]
    meaning: str


def metrics() -> Iterator[str]:
    """Yield the paragraphs of the page of metrics."""
    found = sorted(set(_declared_metrics()))
    yield "# Metrics"
    yield (
        "A node serves these at `/metrics`; [Monitoring](../operate/monitoring.md#metrics) shows "
        "how to scrape them. Metrics of a feature that is off, or of a router that is down, are "
        "absent. Each [counter of the data path](counters.md) is a metric too, and `process_*` "
        "describes the control process."
    )
    for title, prefix in (("Weftnet's", "weft_"), ("Weave Net's", "weave_")):
        yield f"## {title} metrics"
        yield _table(
            ("Name", "Type", "Labels", "Meaning"),
            (
                (_code(name), kind, ", ".join(map(_code, labels)), _prose(meaning))
                for name, kind, labels, meaning in found
                if name.startswith(prefix)
            ),
        )
    yield (
        "In `weave_connections`, `type` is `sleeve`, `fastdp` or `unknown`, and `encryption` is "
        "`yes` or empty. Both values of `encryption` are present for each state and type that "
        'occurs. `weave_ips` has only `state="local-used"`.'
    )


def _declared_metrics() -> Iterator[_Metric]:
    for path in (_ROOT / "weftnet" / "api").rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if "MetricFamily" in source:
            module = ".".join(path.relative_to(_ROOT).with_suffix("").parts)
            tree = ast.parse(source)
            yield from _metrics_in(tree, tree, vars(importlib.import_module(module)))


def _metrics_in(node: ast.AST, module: ast.Module, names: dict[str, Any]) -> Iterator[_Metric]:
    """Find calls that begin with a metric's name and help text; unroll loops over literals."""
    match node:
        case ast.For(iter=ast.Tuple() | ast.List() as rows, target=ast.Tuple(elts=targets)) if (
            "MetricFamily" in ast.unparse(node)
        ):
            for row in rows.elts:
                values = getattr(row, "elts", ())
                bound = {
                    ast.unparse(target): value.value
                    for target, value in zip(targets, values, strict=True)
                    if isinstance(value, ast.Constant)
                }
                for statement in node.body:
                    yield from _metrics_in(statement, module, names | bound)
        case ast.For(iter=ast.Name(id="Counter")):
            return  # these have their own page
        case ast.Call(args=[name, meaning, *_]) if _METRIC_NAME.match(ast.unparse(name)):
            family = _constructor(node, module)
            kind = ast.unparse(family.func).removesuffix("MetricFamily").lower()
            labels = [_value(each.value, names) for each in family.keywords if each.arg == "labels"]
            yield _Metric(
                _value(name, names) + ("_total" if kind == "counter" else ""),
                kind,
                tuple(*labels),
                _value(meaning, names),
            )
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _metrics_in(child, module, names)


def _constructor(call: ast.Call, module: ast.Module) -> ast.Call:
    """Return the call of a metric family's class: ``call``, or the one in the helper it calls."""
    callee = ast.unparse(call.func)
    helpers = [each for each in module.body if getattr(each, "name", "") == callee]
    return next(
        each
        for each in ast.walk(helpers[0] if helpers else call)
        if isinstance(each, ast.Call) and ast.unparse(each.func).endswith("MetricFamily")
    )


def _value(expression: ast.expr, names: dict[str, Any]) -> Any:
    return eval(ast.unparse(expression), dict(names))


# ---- counters ------------------------------------------------------------------------------------


def counters() -> Iterator[str]:
    """Yield the paragraphs of the page of counters."""

    def table(*, drops: bool) -> str:
        chosen = (each for each in Counter if (each in DROP_REASONS) == drops)
        return _table(("Counter", "Meaning"), ((_code(c), _sentence(c.meaning)) for c in chosen))

    yield "# Counters"
    yield "The router counts what it forwards and drops. `weft report` shows the counters."
    yield "## Traffic"
    yield "The metric of each is `weft_NAME_total`."
    yield table(drops=False)
    yield "## Drops"
    yield (
        'The metric of `drop_REASON` is `weft_drops_total{reason="REASON"}`. '
        "[Troubleshooting](../troubleshoot/packets.md#packets-are-lost) says which are normal."
    )
    yield table(drops=True)


PAGES: Final = {
    "reference/commands.md": commands,
    "reference/metrics.md": metrics,
    "reference/counters.md": counters,
}


def main(directory: Path) -> None:
    """Write all files, by their paths from ``directory``."""
    parts = {
        "reference/variables.md": {"hosts": _variables(pod=False), "pods": _variables(pod=True)},
        "operate/helm.md": {"values": _values()},
        f"{_CHART}/values.yaml": chart.defaults(),
        f"{_CHART}/templates/_helpers.tpl": {"variables": list(chart.variables())},
    }
    files = {name: _filled(name, each) for name, each in parts.items()}
    schema = f"{_CHART}/values.schema.json"
    files[schema] = chart.schema((_ROOT / "docs" / schema).read_text(encoding="utf-8"))
    for name, paragraphs in PAGES.items():
        title, *rest = paragraphs()
        files[name] = "\n\n".join([title, _NOTICE, *rest]) + "\n"
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
