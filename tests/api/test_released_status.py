"""Tests that the status records of connections, paths and peers keep their released format.

``vectors/released_status.json`` is the recorded output for the nodes below; do not record it again.
A record may gain keys after the released keys.
"""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec.structs import replace

from tests.api.views import THEM, VECTORS, every_kind_of_peer, node
from weftnet.api.node_view import NodeView
from weftnet.api.views import connections, metrics, report, status
from weftnet.api.views.printable import json_text
from weftnet.api.views.report import build
from weftnet.api.views.template import RenderError, Template
from weftnet.contract.ipc import PathMtuChanged

RELEASED = VECTORS.with_name("released_status.json")
NODES = {
    "busy": every_kind_of_peer(),
    "without a router": replace(
        every_kind_of_peer(),
        report=None,
        ready=None,
        path_mtus={
            each.peer: PathMtuChanged(each.peer, 1400, 0)
            for each in every_kind_of_peer().snapshot.connections
        },
    ),
    "measured before": node(
        up=False, path_mtus={THEM.octets: PathMtuChanged(THEM.octets, 1300, 1400)}
    ),
}


def _fields(records: str, keys: str) -> str:
    return (
        f"{{{{range {records}}}}}{'|'.join(f'{{{{.{key}}}}}' for key in keys.split())}\n{{{{end}}}}"
    )


TEMPLATES = (
    _fields(
        ".Router.Connections",
        "Address Outbound State Info Attrs Attrs.mtu Attrs.encrypted Attrs.other Name NickName "
        "Overlay Encrypted Cipher MTU PathMTU RTTMilliseconds Degraded NotFast Cached NotCached "
        "KeyAgeSeconds KeyRenewal HostKey Error RetryAt",
    ),
    _fields(
        ".Forwarders",
        "Name NickName Address State Cipher MTU PathMTU RTTMilliseconds HeardSecondsAgo "
        "StackFragmentation Degraded SegmentsRefused Overlay NotFast Cached NotCached TxFrames "
        "TxDatagrams TxBytes RxFrames RxDatagrams RxBytes KernelTxFrames KernelRxFrames",
    ),
    "{{.Router.Peers}}",
    "{{range .Router.Peers}}{{len .}} {{len .Connections}} {{json .Connections}}\n{{end}}",
    (
        "{{range .Router.Peers}}{{range .Connections}}{{range .}}{{.}},{{end}}{{else}}-{{end}}\n"
        "{{end}}"
    ),
    "{{range .Router.Connections}}{{if .}}{{json .Attrs}}{{end}}{{if .Name}}!{{end}}{{end}}",
    "{{range .Router.Connections}}{{.address}}{{end}}",
    "{{range .Router.Peers}}{{range .Connections}}{{.Name.Other}}{{end}}{{end}}",
)


def _rendered(template: str, view: NodeView) -> list[str]:
    try:
        return Template(template).render(build(view)).splitlines()
    except RenderError as err:
        return [f"error: {err}"]


def outputs(view: NodeView) -> dict[str, Any]:
    whole = json.loads(json_text(build(view)))
    samples = metrics.exposition(build(view)).decode().splitlines()
    found = {
        "connections": status.connections(build(view)).split("\n"),
        "paths": status.paths(build(view)).split("\n"),
        "peers": status.peers(build(view)).split("\n"),
        "connections --json": connections.own_connections(view),
        "paths --json": connections.peer_paths(view),
        "peers --json": report.peers(build(view)),
        "report": {key: whole["Router"][key] for key in ("Connections", "Peers")},
        "forwarders": whole["Forwarders"],
        "report -f": [_rendered(each, view) for each in TEMPLATES],
        "metrics": [each for each in samples if each.startswith(("weft_peer_", "weave_conn"))],
    }
    return dict(json.loads(json_text(found)))


def _without_new_keys(found: Any, released: Any) -> Any:
    if isinstance(found, dict) and isinstance(released, dict):
        pairs = zip(found.items(), released.values(), strict=False)
        return {key: _without_new_keys(value, old) for (key, value), old in pairs}
    if isinstance(found, list) and isinstance(released, list):
        return [_without_new_keys(*each) for each in zip(found, released, strict=True)]
    return found


@pytest.mark.parametrize("name", NODES)
def test_texts_keys_their_order_and_nulls_are_kept(name: str) -> None:
    released, found = json.loads(RELEASED.read_text())[name], outputs(NODES[name])
    assert set(released.pop("metrics")) <= set(found.pop("metrics"))
    for part, expected in released.items():
        # as text, in which the order of keys counts, and 1 is neither 1.0 nor true
        kept = _without_new_keys(found[part], expected)
        assert json.dumps(kept, indent=1) == json.dumps(expected, indent=1), part
