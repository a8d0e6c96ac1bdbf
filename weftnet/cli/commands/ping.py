"""Implements ``weft ping``, which prints the records that the node streams for ``POST /ping``.

Ref: docs/reference/scripting.md#weft-ping.
"""

from __future__ import annotations

import json
import re
import sys
from collections import Counter, defaultdict
from typing import Annotated, Any, Final

import typer

from weftnet.api.views.printable import printable
from weftnet.base.errors import ConfigError
from weftnet.base.text import list_some, milliseconds
from weftnet.cli import client, completion
from weftnet.cli import options as opt
from weftnet.cli.terminal import highlight, notify, table
from weftnet.options.common import DEFAULT_HTTP_ADDR

EXIT_FAILED: Final = 1
_TITLES: Final = ("PEER", "RESULT", "PATH", "OVERLAY", "ENCRYPTION", "RTT", "LOST", "MTU")

Record = dict[str, Any]

app = typer.Typer()

_PING = """
Test whether frames reach a peer or a container. Shows their path, encryption, round-trip time and
MTU. If they do not arrive, names the likely cause and exits with 1.

PEER is a nickname, peer name or host address. CONTAINER is a DNS name, container name, ID or
address, on any host.

Examples:
  weft ping host2
  weft ping -c 20 -i 0.2 web
  weft ping --all
  weft ping host2 --json | jq .Path.Route
"""


def _seconds(*names: str, text: str) -> Any:
    return typer.Option(*names, metavar="SECONDS", min=0.01, max=60, help=text)


@app.command(help=_PING)
def ping(
    target: Annotated[
        str,
        typer.Argument(
            metavar="[PEER|CONTAINER]", show_default=False, autocompletion=completion.pingable
        ),
    ] = "",
    *,
    everyone: Annotated[
        bool, typer.Option("--all", help="Ping all peers over their current routes; print a table.")
    ] = False,
    count: Annotated[
        int | None,
        typer.Option(
            "-c",
            "--count",
            metavar="N",
            min=1,
            max=10_000,
            show_default="3, or up to 10 on a relayed route, to give a direct path time to open",
            help="Number of probes.",
        ),
    ] = None,
    interval_s: Annotated[float, _seconds("-i", "--interval", text="Time between probes.")] = 1,
    timeout_s: Annotated[
        float, _seconds("-W", "--timeout", text="Time to wait for each reply.")
    ] = 2,
    ipv4: Annotated[
        bool, typer.Option("-4", "--ipv4", help="Use a container's IPv4 address.")
    ] = False,
    ipv6: Annotated[
        bool, typer.Option("-6", "--ipv6", help="Use a container's IPv6 address.")
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Test whether frames reach a peer or a container."""
    if bool(target) == everyone:
        raise ConfigError("ping: name one peer or container, or use --all; as in: weft ping host2")
    if ipv4 and ipv6:
        raise ConfigError("--ipv6: cannot be combined with --ipv4")
    fields = {"target": target, "count": count, "interval": interval_s, "timeout": timeout_s}
    fields["ipv"] = 4 if ipv4 else 6 if ipv6 else None
    records: defaultdict[str, list[Record]] = defaultdict(list)

    def handle(record: Record) -> None:
        kind = record.pop("Type")
        records[kind].append(record)
        if kind == "probe" and not as_json:
            print(printable(probe_line(record, timeout_s)), flush=True)

    query = [(name, str(value)) for name, value in fields.items() if value]
    # The time-out is long, because with --all the first line comes only after all probes of a peer.
    quiet_s = 120 + (20 + (count or 0)) * max(10, timeout_s, interval_s)
    client.stream_json(http_addr, "/ping", query, handle, quiet_s)
    results = sorted(records["result"], key=_natural_order)
    if target and not results:
        raise ConfigError("ping: the response has no result; is this a weft node?")
    if as_json:
        whole = results if everyone else results[0] | {"Probes": records["probe"]}
        print(json.dumps(whole, indent=4))
    elif everyone:
        _print_table(results)
    else:
        _print_result(results[0])
    if any(each["Cause"] or (target and each["Verdict"] != "ok") for each in results):
        raise typer.Exit(EXIT_FAILED)


def probe_line(probe: Record, timeout_s: float) -> str:
    """Return the line for one probe."""
    if probe["RTTMilliseconds"] is None:
        return f"no reply from {probe['Target']} within {timeout_s:g} s"
    line = f"reply from {probe['Target']} in {_rtt(probe)}"
    if (path := probe["Path"]) is None:
        return line
    if not path["Hops"]:
        return f"{line}: local bridge"
    return f"{line}: {_route(path)}, {path['Overlay']}, {_encryption(path)}"


def _rtt(record: Record) -> str:
    rtt_ms = record["RTTMilliseconds"]
    return "-" if rtt_ms is None else f"{milliseconds(rtt_ms)} ms"


def _route(path: Record) -> str:
    via, back = path["Via"], path["ReturnVia"]
    text = "direct path" if path["Route"] == "direct" else str(path["Route"])
    if via:
        text += f" via {' > '.join(via)}"
    elif path["Address"]:
        text += f" {path['Address']}"
    if back != via[::-1]:
        text += f" (back via {' > '.join(back)})" if back else " (back directly)"
    return text


def _encryption(path: Record) -> str:
    hops = path["Hops"]
    if path["Encrypted"]:
        return "encrypted hop by hop" if path["Via"] or path["ReturnVia"] else "encrypted"
    if not any(each["Encrypted"] for each in hops):
        return "unencrypted"
    weakest = (each for each in hops if each["Encrypted"] is path["Encrypted"])
    ends = dict.fromkeys(" and ".join(sorted((each["From"], each["To"]))) for each in weakest)
    what = "encryption unknown" if path["Encrypted"] is None else "unencrypted"
    return f"{what} between {'; '.join(ends)}"


def _print_result(result: Record) -> None:
    if result["Sent"]:
        parts = [f"{result['Sent']} sent, {result['Received']} received"]
        parts += [f"median {_rtt(result)}"] if result["Received"] else []
        parts += [f"MTU {result['MTU']}"] if result["MTU"] else []
        if loss := result["LinkLoss"]:
            parts.append(f"the link has lately lost {loss:.0%}")
        print(", ".join(parts))
    if result["Verdict"] == "untested":
        print(printable(f"{result['Target']} could not be tested"))
    for note in result["Notes"]:
        print(printable(f"note: {note}"))
    _print_cause(result)


def _print_cause(result: Record) -> None:
    if cause := result["Cause"]:
        sys.stdout.flush()
        notify(f"{cause['Text']}; {cause['Remedy']}")


def _print_table(results: list[Record]) -> None:
    if not results:
        print("this node has no peers; add one with 'weft connect'")
        return
    sys.stdout.write(highlight(table(_TITLES, [[*map(printable, _row(one))] for one in results])))
    verdicts = Counter(each["Verdict"] for each in results)
    print("\n" + ", ".join(f"{number} {verdict}" for verdict, number in verdicts.most_common()))
    notes = defaultdict(list)
    for each in results:
        for note in each["Notes"]:
            notes[note].append(each["Target"])
    for note, targets in notes.items():
        print(printable(f"note: {list_some(targets)}: {note}"))
    for each in results:
        _print_cause(each)


def _row(result: Record) -> list[str]:
    path, sent = result["Path"], result["Sent"]
    return [
        result["Target"],
        result["Verdict"],
        *((_route(path), path["Overlay"], _encryption(path)) if path else "---"),
        _rtt(result),
        f"{sent - result['Received']}/{sent}" if sent else "-",
        str(result["MTU"] or "-"),
    ]


def _natural_order(result: Record) -> str:
    return re.sub("[0-9]+", lambda digits: digits[0].zfill(20), result["Target"])
