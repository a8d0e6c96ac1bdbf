"""Generate parts of the manual and of the Helm chart: ``python tools/reference.py DIRECTORY``.

The generated pages of docs/ are written to DIRECTORY. The chart's files are written to the
directory ``deploy`` next to it.

Commands, metrics and counters are read from the imported code.
"""

from __future__ import annotations

import collections
import json
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import chart
from manual import documented_commands, leaves

from weftnet.api.views.metrics import OF_CONTROL, OF_ROUTER
from weftnet.cli.help import (
    by_panel,
    default_of,
    names_of,
    options_of,
    paragraphs,
    split_examples,
    synopsis,
)
from weftnet.contract.counters import DROP_REASONS, Counter
from weftnet.options.declaration import Option, Panel
from weftnet.options.variables import DECLARED

_ROOT: Final = Path(__file__).resolve().parent.parent
_NOTICE: Final = "<!-- Generated from the code by `make reference`. Do not edit. -->"
#: Commands that take options of ``weft launch``, which are described only there.
_PARTS_OF_LAUNCH: Final = ("control", "router")
#: An option is described once if this many commands take it.
_SHARED_BY: Final = 3
_CHART: Final = "../deploy/helm/weftnet"
#: A generated part of a file that is otherwise edited.
_PART: Final = re.compile(
    r"(?m)^(?P<begin>(?P<indent> *).*Begin (?P<part>\w+), generated.*\n)"
    r"(?:.*\n)*?(?=.*End of generated)"
)

_Row = tuple[str, str]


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


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-"))


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


# ---- commands ------------------------------------------------------------------------------------


def commands() -> Iterator[str]:
    """Yield the paragraphs of the page of commands."""
    documented = dict(leaves(documented_commands()))
    listed = {name: c for name, c in documented.items() if c.rich_help_panel != Panel.INTERNAL}
    others = [c for name, c in documented.items() if name not in ("launch", *_PARTS_OF_LAUNCH)]
    counts = collections.Counter(_option(each) for c in others for each in options_of(c))
    shared = sorted(row for row, count in counts.items() if count >= _SHARED_BY)
    yield "# Commands and options"
    yield (
        "`weft COMMAND --help` and `man weft COMMAND` show the same texts as this page. "
        "`weft help options` lists all options of `weft launch`. "
        "`weft` exits with 0 on success, 1 on an error, and 2 if the "
        "node was launched but does not run ([all exit codes](scripting.md#exit-codes)). "
        "The [glossary](glossary.md) explains the terms. "
        "[Some variables](variables.md) have no option. The help leaves out the commands and "
        f"options [{Panel.INTERNAL.lower()}](#{_anchor(Panel.INTERNAL)})."
    )
    rows = ((f"[`weft {n}`](#weft-{_anchor(n)})", _prose(c.short_help)) for n, c in listed.items())
    yield _table(("Command", "Purpose"), rows)
    yield "## Shared options"
    yield "Each command below lists the shared options that it takes."
    yield _table(("Option", "Meaning"), shared)
    for name, command in listed.items():
        yield f"## weft {name}"
        yield f"    weft {name} {synopsis(command)}".rstrip()
        for paragraph in (*paragraphs(command.help), *paragraphs(command.epilog)):
            prose, examples = split_examples(paragraph)
            yield _prose(prose)
            if examples:
                yield "\n".join(f"    {each}" for each in examples)
        yield from _launch_options(command) if name == "launch" else _options(command, shared)
    yield f"## {Panel.INTERNAL}"
    yield "These commands and options are supported too. Each command has a `--help` with examples."
    yield _table(("Command or option", "Meaning"), _internal(documented, shared))


def _launch_options(launch: Any) -> Iterator[str]:
    for panel, options in by_panel(options_of(launch)).items():
        yield f"### {panel}"
        yield _table(("Option", "Meaning"), map(_option, options))


def _options(command: Any, shared: list[_Row]) -> Iterator[str]:
    if own := [row for row in map(_option, options_of(command)) if row not in shared]:
        yield _table(("Option", "Meaning"), own)
    if names := _shared_names(command, shared):
        yield names


def _shared_names(command: Any, shared: list[_Row]) -> str:
    names = [_code(max(o.opts, key=len)) for o in options_of(command) if _option(o) in shared]
    return f"[Shared options](#shared-options): {', '.join(names)}." if names else ""


def _internal(documented: dict[str, Any], shared: list[_Row]) -> Iterator[_Row]:
    """Yield the commands that the help leaves out, then such options with their commands."""
    takers: dict[_Row, list[str]] = {}
    for name, command in documented.items():
        is_part = name in _PARTS_OF_LAUNCH
        options = [] if is_part else options_of(command, hidden=True)
        if command.rich_help_panel == Panel.INTERNAL:
            texts = map(split_examples, paragraphs(command.help))
            meaning = _prose(" ".join(prose for prose, examples in texts if not examples))
            if not is_part:
                meaning = f"{meaning} {_shared_names(command, shared)}".rstrip()
                options += [each for each in options_of(command) if _option(each) not in shared]
            yield _code(f"weft {name}"), meaning
        for each in options:
            takers.setdefault(_option(each), []).append(_code(name))
    for (names, meaning), taking in sorted(takers.items()):
        yield names, f"{meaning} For {', '.join(taking)}."


def _option(option: Any) -> _Row:
    meaning = _prose(option.help or "")
    if default := default_of(option):
        meaning += f" Default: {_prose(default) if ' ' in default else _code(default)}."
    if option.envvar:
        meaning += f" Variable: `{option.envvar}`."
    return _code(names_of(option)), meaning


# ---- variables and the chart's values ------------------------------------------------------------


def _variables() -> dict[str, list[str]]:
    """Return the tables of the variables: of all nodes, of pods, and those without an option."""
    hosts = ((_code(each.variable), _link(each)) for each in DECLARED if not each.pod)
    pods = ((_code(e.pod), _link(e), _pod_default(e)) for e in DECLARED if e.pod and e.name)
    others = (
        (_code(e.pod), _prose(e.help), _prose(e.show_default) or _literal(e.default))
        for e in DECLARED
        if not e.name
    )
    return {
        "hosts": ["", _table(("Variable", "Option"), hosts), ""],
        "pods": ["", _table(("Variable", "Option", "Default, if it differs"), pods), ""],
        "others": ["", _table(("Variable", "Meaning", "Default"), others), ""],
    }


def _link(option: Option) -> str:
    (words,) = option.words(option.if_set[1]) if option.if_set else (option.name,)
    link = f"[{_code(words)}](commands.md#{_anchor(option.panel)})"
    return f"{link}; any value counts, even 0, as in Weave Net" if option.if_set else link


def _pod_default(option: Option) -> str:
    return option.pod_show_default if option.pod_default is None else _literal(option.pod_default)


def _literal(value: str | bool) -> str:
    return "none" if value == "" else _code(str(int(value) if isinstance(value, bool) else value))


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


def metrics() -> Iterator[str]:
    """Yield the paragraphs of the page of metrics."""
    table = sorted((OF_CONTROL | OF_ROUTER).items(), key=lambda row: row[0].name)
    found = [row for row in table if not row[0].field.startswith("counters.")]  # see _counters
    yield "# Metrics"
    yield (
        "A node serves these at `/metrics`; [Monitoring](../operate/monitoring.md#metrics) shows "
        "how to scrape them. Metrics of a feature that is off, or of a router that is down, are "
        "absent. Each [counter of the data path](#counters) is a metric too, and `process_*` "
        "describes the control process."
    )
    for title, prefix in (("Weftnet's", "weft_"), ("Weave Net's", "weave_")):
        yield f"## {title} metrics"
        yield _table(
            ("Name", "Type", "Labels", "Meaning"),
            (
                (_code(one.name), one.kind, ", ".join(map(_code, one.labels.split())), _prose(text))
                for one, text in found
                if one.name.startswith(prefix)
            ),
        )
    yield (
        "In `weave_connections`, `type` is `sleeve`, `fastdp`, `tcp` or `unknown`, and "
        "`encryption` is `yes` or empty. Both values of `encryption` are present for each state "
        'and type that occurs. `weave_ips` has only `state="local-used"`.'
    )
    yield from _counters()


# ---- counters ------------------------------------------------------------------------------------


def _counters() -> Iterator[str]:
    """Yield the paragraphs of the section on counters."""

    def table(*, drops: bool) -> str:
        chosen = (each for each in Counter if (each in DROP_REASONS) == drops)
        return _table(("Counter", "Meaning"), ((_code(c), _sentence(c.meaning)) for c in chosen))

    yield "## Counters"
    yield "The router counts what it forwards and drops. `weft report` shows the counters."
    yield "### Traffic"
    yield "The metric of each is `weft_NAME_total`."
    yield table(drops=False)
    yield "### Drops"
    yield (
        'The metric of `drop_REASON` is `weft_drops_total{reason="REASON"}`. '
        "[Troubleshooting](../troubleshoot/packets.md#packets-are-lost) says which are normal."
    )
    yield table(drops=True)


PAGES: Final = {
    "reference/commands.md": commands,
    "reference/metrics.md": metrics,
}


def main(directory: Path) -> None:
    """Write all files, by their paths from ``directory``."""
    parts = {
        "reference/variables.md": _variables(),
        "operate/helm.md": {"values": _values()},
        f"{_CHART}/values.yaml": chart.defaults(),
        f"{_CHART}/templates/_helpers.tpl": {"variables": list(chart.variables())},
    }
    files = {name: _filled(name, each) for name, each in parts.items()}
    schema = f"{_CHART}/values.schema.json"
    files[schema] = chart.schema((_ROOT / "docs" / schema).read_text(encoding="utf-8"))
    for name, page in PAGES.items():
        title, *rest = page()
        files[name] = "\n\n".join([title, _NOTICE, *rest]) + "\n"
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
