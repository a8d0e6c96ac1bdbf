"""Tests that a real Prometheus scrapes nodes by the PodMonitor, and runs dashboard queries."""

from __future__ import annotations

import json
import math
import re
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.helm import needs_helm
from tests.monitoring.programs import ALERTS, DASHBOARD, program, rendered
from tests.netns.kube import Cluster
from tests.netns.kubernetes.workloads import Shop, reaches
from tests.netns.support import netns
from tests.tree import ROOT
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [*netns(), needs_helm, pytest.mark.usefixtures("short_timers")]

#: Grafana's variables, with all nodes selected.
VARIABLES = {"$job": "weave-net", "$instance": ".*", "$__rate_interval": "5m"}
_META = "__meta_kubernetes_pod_"


def discovered(host: Host) -> Iterator[dict[str, Any]]:
    """Yield what Prometheus discovers on a node during an update: containers without ports."""
    for pod in ("old", "new"):
        for container in ("weave-init", "weave", "weave-spare"):
            labels = {"ip": host.address, "node_name": host.name, "container_name": container}
            labels |= {"name": f"weave-net-{host.name}-{pod}", "label_name": "weave-net"}
            meta = {_META + key: value for key, value in labels.items()}
            yield {"targets": [host.address], "labels": meta}


def jobs(hosts: list[Host]) -> list[dict[str, Any]]:
    """Return the job that the Prometheus Operator makes of the PodMonitor, and the manual's."""
    (endpoint,) = rendered()["PodMonitor"]["spec"]["podMetricsEndpoints"]
    steps = [
        {"source_labels": [f"{_META}container_name"], "target_label": "container"},
        {"source_labels": [f"{_META}name"], "target_label": "pod"},
        *(
            {re.sub(r"[A-Z]", r"_\g<0>", key).lower(): value for key, value in step.items()}
            for step in endpoint["relabelings"]
        ),
    ]
    page = (ROOT / "docs" / "operate" / "monitoring.md").read_text()
    (manual,) = yaml.safe_load(page.split("```yaml")[1].partition("```")[0])["scrape_configs"]
    targets = [each for host in hosts for each in discovered(host)]
    return [
        {"job_name": name, "static_configs": targets, "relabel_configs": relabelings}
        for name, relabelings in (
            ("kube-system/weave-net", steps),
            ("manual", manual["relabel_configs"]),
        )
    ]


def dashboard_queries() -> Iterator[str]:
    dashboard = json.loads(DASHBOARD.read_text())
    found = [each["expr"] for panel in dashboard["panels"] for each in panel.get("targets", ())]
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.findall(r"^label_values\((.+), (\w+)\)$", variable["query"])[0]
            found.append(f'{selector} and on ({label}) {{__name__="up", {label}!=""}}')
    for query in found:
        yield re.sub(r"\$\w+", lambda name: VARIABLES[name[0]], query)


async def values(host: Host, query: str) -> dict[str, float]:
    """Return the result of a query by instance; nothing while Prometheus starts."""
    argv = ("curl", "-s", "--noproxy", "*", "--data-urlencode", f"query={query}")
    text = (await host.run(*argv, "http://127.0.0.1:9090/api/v1/query", check=False)).stdout
    if not text.startswith("{"):
        return {}
    response = json.loads(text)
    assert response["status"] == "success", f"{query}: {response}"
    found = {
        each["metric"].get("instance", ""): float(each["value"][1])
        for each in response["data"]["result"]
    }
    return {key: value for key, value in found.items() if not math.isnan(value)}


async def has_result(host: Host, query: str, wanted: dict[str, float] | None = None) -> None:
    async def is_there() -> bool:
        found = await values(host, query)
        return bool(found) if wanted is None else found == wanted

    await until(is_there, f"{query} gives {wanted or 'a value'}", poll_s=0.2)


@pytest.mark.daily
async def test_prometheus_scrapes_a_cluster(tmp_path: Path) -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        config = {
            "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
            "rule_files": [str(ALERTS)],
            "scrape_configs": jobs([first, second]),
        }
        (tmp_path / "prometheus.yml").write_text(json.dumps(config))
        argv = [program("prometheus"), f"--config.file={tmp_path}/prometheus.yml"]
        argv += [f"--storage.tsdb.path={tmp_path}/data", "--web.listen-address=127.0.0.1:9090"]
        with (
            Cluster(lab, tmp_path) as cluster,
            closing(Shop(cluster)) as shop,
            closing(first.spawn(*argv)),
            second.call(lambda: socket.create_server(("", 6782))) as other_program,
        ):
            shop.policy("closed", podSelector={"matchLabels": {"app": "db"}})
            cluster.api.add_node("gone", f"{first.address.rpartition('.')[0]}.250")
            for host in lab.hosts:
                cluster.join(host)
                cluster.start(host)
            for host in lab.hosts:
                await cluster.serving(host)
            assert "[metrics-port-taken]" in await second.weft_status()
            other_program.close()
            await has_result(first, "sum by (instance) (up)", {first.name: 2, second.name: 2})
            await has_result(first, "count(up)", {"": 4})
            assert "[metrics-port-taken]" not in await second.weft_status()

            web = shop.start(first, "web", "web")
            shop.start(second, "db", "db")
            assert not reaches(web, shop.addresses["db"])
            with second.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as raw:
                raw.sendto(b"no frame", (first.address, 6783))  # something to drop
            for query in dashboard_queries():
                await has_result(first, query)
            await has_result(first, 'sum(weft_attachments{job="weave-net"})', {"": 2})
            await has_result(first, "sum(weft_policy_denied_packets_total) > 0")
            await has_result(first, 'ALERTS{alertname="WeftnetPeersLost", code="peer-unreachable"}')
            for metric in set(re.findall(r"\b(?:weft|weave)_\w+", ALERTS.read_text())):
                await has_result(first, metric)
            await has_result(first, "weftnet:node", {first.name: 1, second.name: 1})
