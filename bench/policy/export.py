"""A benchmark of ``weft policy explain`` on a cluster export with 5,000 pods: memory and time.

The export is a List as ``kubectl get -A -o yaml --show-managed-fields`` writes it, or with
``-o json``. Each pod has two containers with probes, and a full status. There are 500 policies.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import yaml

from bench.figures import Figures, at_most
from weftnet.base.errors import WeftError

POD_COUNT: Final = 5000
_SPACES: Final = 100
_APPS: Final = 5
_TIME: Final = "2026-01-02T03:04:05Z"
_QUERY: Final = ("space-0/app-0-0", "space-0/app-1-100", "8080")
#: A child's peak memory starts at that of its parent, so a small process starts the command.
_LAUNCHER: Final = """
import resource, subprocess, sys
code = subprocess.run(sys.argv[1:], stdout=sys.stderr).returncode
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(used.ru_maxrss, used.ru_utime + used.ru_stime)
sys.exit(code)
"""


def run(pod_count: int = POD_COUNT) -> Figures:
    """Ask about one connection with an export in YAML, and with one in JSON. The worse counts.

    Raises:
        WeftError: the command did not say that the connection is allowed.
    """
    file_mb, rss_mb, cpu_s = {}, {}, {}
    weft = str(Path(sys.executable).with_name("weft"))
    for name, pieces in (("yaml", _as_yaml), ("json", _as_json)):
        with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=f".{name}") as file:
            file.writelines(pieces(pod_count))
            file.flush()
            argv = [sys.executable, "-c", _LAUNCHER, weft, "policy", "explain", "-f", file.name]
            done = subprocess.run([*argv, *_QUERY], capture_output=True, text=True, check=False)
            if done.returncode != 0 or "NetworkPolicy space-0/app-1" not in done.stderr:
                raise WeftError(f"export: {done.stderr[-300:]}")
            rss_kib, seconds = done.stdout.split()
            file_mb[name] = file.tell() / 1e6
            rss_mb[name] = int(rss_kib) * 1024 / 1e6
            cpu_s[name] = float(seconds)
    figures = Figures(details={"file_mb": file_mb, "rss_mb": rss_mb, "cpu_s": cpu_s})
    what = f"of weft policy explain on an export of {pod_count:,} pods"
    peak_mb = max(rss_mb.values())
    figures.put("explain_5000_rss_mb", peak_mb, f"peak memory {what}", at_most(300), "0.00 MB")
    figures.put("explain_5000_s", max(cpu_s.values()), f"processor time {what}", form="0.00 s")
    return figures


def _as_yaml(pod_count: int) -> Iterator[str]:
    yield "apiVersion: v1\nitems:\n"
    # a copy by way of JSON shares no parts, which would be written as aliases
    yield from _items(pod_count, lambda each: yaml.safe_dump([json.loads(json.dumps(each))]))
    yield 'kind: List\nmetadata:\n  resourceVersion: ""\n'


def _as_json(pod_count: int) -> Iterator[str]:
    yield '{\n    "apiVersion": "v1",\n    "items": [\n'
    items = _items(pod_count, lambda each: json.dumps(each, indent=4, sort_keys=True))
    for number, item in enumerate(items):
        yield (",\n" if number else "") + textwrap.indent(item, " " * 8)
    yield '\n    ],\n    "kind": "List",\n    "metadata": {"resourceVersion": ""}\n}\n'


def _items(pod_count: int, dump: Callable[[dict[str, Any]], str]) -> Iterator[str]:
    """Yield the text of each object; the capital words in a template are filled in."""
    pod, policy = dump(pod_template()), dump(_policy())
    for template, count in ((pod, pod_count), (policy, _SPACES * _APPS)):
        for number in range(count):
            text = template.replace("SPACE", f"space-{number % _SPACES}")
            text = text.replace("APP", f"app-{number // _SPACES % _APPS}")
            text = text.replace("ADDRESS", f"10.32.{number // 250}.{number % 250 + 1}")
            yield text.replace("NUMBER", str(number))


def _policy() -> dict[str, Any]:
    peers = [{"podSelector": {"matchLabels": {"app": "app-0"}}}]
    spec = {
        "podSelector": {"matchLabels": {"app": "APP"}},
        "policyTypes": ["Ingress"],
        "ingress": [{"from": peers, "ports": [{"port": "http", "protocol": "TCP"}]}],
    }
    meta = {"name": "APP", "namespace": "SPACE", "uid": "policy-NUMBER"}
    header = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy"}
    return {**header, "metadata": meta, "spec": spec}


def pod_template() -> dict[str, Any]:
    """Return a pod of a Deployment, with capital words for what differs between pods."""
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "APP-5d9c7b", "uid": "u-APP"}
    meta = {
        "annotations": {"prometheus.io/scrape": "true", "prometheus.io/port": "9090"},
        "generateName": "APP-5d9c7b-",
        "labels": {
            "app": "APP",
            "app.kubernetes.io/version": "1.2.3",
            "pod-template-hash": "5d9c7b",
        },
        "ownerReferences": [{**owner, "controller": True, "blockOwnerDeletion": True}],
    }
    tolerations = [
        {"effect": "NoExecute", "key": f"node.kubernetes.io/{key}", "tolerationSeconds": 300}
        for key in ("not-ready", "unreachable")
    ]
    sources = [
        {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
    ]
    spec = {
        "containers": [_container("http", 8080), _container("metrics", 9090)],
        "dnsPolicy": "ClusterFirst",
        "nodeName": "node-SPACE",
        "restartPolicy": "Always",
        "schedulerName": "default-scheduler",
        "serviceAccountName": "APP",
        "terminationGracePeriodSeconds": 30,
        "tolerations": tolerations,
        "volumes": [{"name": "api-access", "projected": {"defaultMode": 420, "sources": sources}}],
    }
    conditions = (
        "PodReadyToStartContainers",
        "Initialized",
        "Ready",
        "ContainersReady",
        "PodScheduled",
    )
    status = {
        "conditions": [
            {"lastProbeTime": None, "lastTransitionTime": _TIME, "status": "True", "type": each}
            for each in conditions
        ],
        "containerStatuses": [_container_status("http"), _container_status("metrics")],
        "hostIP": "192.0.2.1",
        "phase": "Running",
        "podIP": "ADDRESS",
        "podIPs": [{"ip": "ADDRESS"}],
        "qosClass": "Burstable",
        "startTime": _TIME,
    }
    entry = {"apiVersion": "v1", "fieldsType": "FieldsV1", "operation": "Update", "time": _TIME}
    owned = {
        "kube-controller-manager": {"metadata": meta, "spec": spec},
        "kubelet": {"status": status},
    }
    meta = meta | {
        "creationTimestamp": _TIME,
        "managedFields": [
            {**entry, "manager": manager, "fieldsV1": _fields(part)}
            for manager, part in owned.items()
        ],
        "name": "APP-NUMBER",
        "namespace": "SPACE",
        "resourceVersion": "1234567",
        "uid": "3f1c9a52-7b1e-4c0d-9d57-NUMBER",
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec, "status": status}


def _container(name: str, port: int) -> dict[str, Any]:
    probe = {"httpGet": {"path": "/healthz", "port": port, "scheme": "HTTP"}, "periodSeconds": 10}
    mount = {"mountPath": "/var/run/secrets/kubernetes.io/serviceaccount", "name": "api-access"}
    return {
        "env": [{"name": f"SETTING_{each}", "value": f"value-{each}"} for each in range(5)],
        "image": f"registry.example/{name}:1.2.3",
        "imagePullPolicy": "IfNotPresent",
        "livenessProbe": probe,
        "name": name,
        "ports": [{"containerPort": port, "name": name, "protocol": "TCP"}],
        "readinessProbe": probe,
        "resources": {
            "limits": {"memory": "256Mi"},
            "requests": {"cpu": "100m", "memory": "128Mi"},
        },
        "terminationMessagePath": "/dev/termination-log",
        "volumeMounts": [{**mount, "readOnly": True}],
    }


def _container_status(name: str) -> dict[str, Any]:
    return {
        "containerID": f"containerd://{'c0' * 28}NUMBER",
        "image": f"registry.example/{name}:1.2.3",
        "imageID": f"registry.example/{name}@sha256:{'d1' * 32}",
        "lastState": {},
        "name": name,
        "ready": True,
        "restartCount": 0,
        "state": {"running": {"startedAt": _TIME}},
    }


def _fields(value: Any) -> dict[str, Any]:
    """Return the entry of managedFields that names all fields of a value."""
    if isinstance(value, dict):
        return {f"f:{key}": _fields(each) for key, each in value.items()}
    items = enumerate(value if isinstance(value, list) else ())
    return {f'k:{{"name":"{number}"}}': {".": {}, **_fields(each)} for number, each in items}
