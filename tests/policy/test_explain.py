"""Tests of the output of ``weft policy explain``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.control.processes import weft
from tests.policy.shop import (
    BOTH,
    CLOSED,
    admin,
    cluster_of,
    namespace,
    netpol,
    node,
    pod,
    service,
    workload,
)
from weftnet.base.errors import ConfigError
from weftnet.cli.main import main
from weftnet.policy.queries.cluster import Cluster
from weftnet.policy.queries.explain import explain
from weftnet.policy.rules.modes import Modes

SHOP = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from:
    - podSelector: {matchLabels: {app: api}}
    - namespaceSelector: {matchLabels: {team: ops}}
      podSelector: {matchLabels: {app: backup}}
    ports: [{port: 5432}, {port: 6000, endPort: 6010}]
  - ports: [{port: 53, protocol: UDP}]
---
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: metadata}
spec:
  tier: Admin
  priority: 1
  subject: {namespaces: {}}
  egress: [{name: cloud, action: Deny, to: [{networks: [169.254.169.254/32]}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec: {template: {metadata: {labels: {app: web}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: shop, labels: {app: db}}
spec: {containers: [{ports: [{name: sql, containerPort: 5432}]}]}
status: {podIP: 10.32.0.7}
"""


@pytest.fixture
def shop() -> Cluster:
    return cluster_of(SHOP)


def said(cluster: Cluster, query: str) -> str:
    return "\n".join(explain(cluster, *query.split()).lines())


def result(cluster: Cluster, query: str) -> str:
    return explain(cluster, *query.split()).result


def test_denial_shows_what_would_have_been_allowed(shop: Cluster) -> None:
    assert (
        said(shop, "shop/web shop/db 5432")
        == """\
shop/web → shop/db, TCP 5432: denied
  egress of shop/web: allowed; no rule matches
  ingress of shop/db: denied; NetworkPolicy shop/db isolates it, and none of its rules matches
    NetworkPolicy shop/db, for pods app=db in shop
      1. allow from pods app=api in shop or pods app=backup in namespaces team=ops, on TCP \
5432, 6000-6010
      2. allow from everybody, on UDP 53"""
    )


@pytest.mark.parametrize(
    ("asked", "first"),
    [
        (("shop/app=api", "shop/db", "sql"), "shop/app=api → shop/db, TCP 5432: allowed"),
        (("shop/app=api", "10.32.0.7", "6005/tcp"), "shop/app=api → shop/db, TCP 6005: allowed"),
        (("shop/web", "shop/db"), "shop/web → shop/db: allowed: UDP 53"),
        (
            ("shop/app=api", "shop/db"),
            "shop/app=api → shop/db: allowed: TCP 5432, 6000-6010 and UDP 53",
        ),
        (("shop/db", "shop/web"), "shop/db → shop/web: allowed: everything"),
        (("shop/db", "169.254.169.254"), "shop/db → 169.254.169.254: denied"),
        (("192.0.2.1", "shop/db", "icmp"), "192.0.2.1 → shop/db, ICMP: denied"),
        (("shop/db",), "shop/db: 2 policies select it"),
    ],
)
def test_results(shop: Cluster, asked: tuple[str, ...], first: str) -> None:
    assert next(explain(shop, *asked).lines()) == first


def test_the_rule_that_decides_is_named(shop: Cluster) -> None:
    reason = explain(shop, "shop/web", "169.254.169.254", "80").sides[0].reason
    assert reason == ('rule 1 "cloud" of ClusterNetworkPolicy metadata: deny to 169.254.169.254/32')


@pytest.mark.parametrize(
    ("asked", "reason"),
    [
        (("api", "shop/db"), "api: there is no pod default/api in shop.yaml; labels work, too: "),
        (("shop/web", "shop/db", "http"), "http: the receiving pod has no port of this name; it h"),
        (("shop/web", "shop/db", "70000"), "70000: ports are numbers from 1 to 65535"),
        (("shop/web", "shop/db", "80/quic"), "80/quic: the protocol is none of TCP, UDP, SCTP"),
        (("db", "shop/web"), "db: there is no pod default/db in shop.yaml; there is shop/db"),
        (("shop/app!=db", "shop/db"), "app!=db: write labels as KEY=VALUE"),
        (("shop/app=a,app=b", "shop/db"), "app=a,app=b: write labels as KEY=VALUE"),
        (("Shop/app=db", "shop/db"), "'Shop' is not the name of a namespace"),
        (("shop/web", "10.32.0.300"), "10.32.0.300: this is neither a pod nor an IP address"),
        (("shop/web", "fd00:::1"), "fd00:::1: this is neither a pod nor an IP address"),
        (("example.com", "shop/db"), "example.com: there is no such pod; only a destination"),
        (("shop/web", "shop/svc/db"), "shop/svc/db: there is no Service shop/db in shop.yaml"),
        (("192.0.2.1",), "192.0.2.1: no pod has this address, so no policy selects it"),
    ],
)
def test_invalid_queries(shop: Cluster, asked: tuple[str, ...], reason: str) -> None:
    with pytest.raises(ConfigError) as caught:
        explain(shop, *asked)
    assert str(caught.value).startswith(reason)


@pytest.mark.slow
def test_the_command_needs_no_cluster(tmp_path: Path) -> None:
    file = tmp_path / "shop.yaml"
    file.write_text(SHOP)
    words = ("policy", "explain", "--file", str(file))
    denied = weft(*words, "shop/web", "→", "shop/db", "5432")
    assert denied.returncode == 1
    assert denied.stdout.startswith("shop/web → shop/db, TCP 5432: denied\n")
    allowed = weft(*words, "--json", "shop/web", "shop/db", "53/udp")
    assert allowed.returncode == 0
    assert json.loads(allowed.stdout)["Allowed"] is True
    file.write_text("kind: [")
    refused = weft(*words, "shop/web")
    assert (
        refused.stderr
        == f"weft: {file}, line 2: it is not valid YAML: did not find expected node content\n"
    )


def test_every_namespace_has_its_name_as_a_label() -> None:
    dns = "{kubernetes.io/metadata.name: kube-system}"
    cluster = cluster_of(
        netpol(
            f"podSelector: {{}}, egress: [{{to: [{{namespaceSelector: {{matchLabels: {dns}}}}}]}}]"
        ),
        admin(
            "namespaces: {matchLabels: {kubernetes.io/metadata.name: jail}}",
            "{networks: [0.0.0.0/0]}",
        ),
    )
    assert result(cluster, "shop/app=web kube-system/k8s-app=kube-dns 53/udp") == "allowed"
    assert result(cluster, "shop/app=web other/k8s-app=kube-dns 53/udp") == "denied"
    assert result(cluster, "jail/app=web 192.0.2.1 80") == "denied"


def test_missing_labels_are_named_only_where_they_matter(shop: Cluster) -> None:
    lacks = "the namespace ops has no label team; shop.yaml lacks its Namespace"
    assert lacks in said(shop, "ops/app=backup shop/db 5432")
    assert lacks not in said(shop, "ops/app=backup shop/db 80")
    assert lacks not in said(shop, "ops/app=other shop/db 5432")
    known = cluster_of(SHOP, namespace("ops", "team: ops"))
    assert result(known, "ops/app=backup shop/db 5432") == "allowed"
    assert lacks not in said(known, "ops/app=backup shop/db 5432")
    by_tier = said(shop, "shop/web shop/tier=data 80")
    assert "shop/tier=data has no other labels (it matters to NetworkPolicy shop/db)" in by_tier
    assert "note: shop.yaml has nothing in the namespace ops" in said(shop, "ops/a=b shop/db 80")


def test_a_label_finds_the_pods_that_have_it() -> None:
    closed = netpol("podSelector: {matchLabels: {tier: data}}")
    name = "app.kubernetes.io/name"
    objects = closed, workload("web"), workload("db", f"{name}: db, tier: data")
    found = explain(cluster_of(*objects), "web", f"{name}=db", "80", "shop")
    assert (found.result, found.assumed) == ("denied", [])
    assert found.notes == [f"shop/{name}=db is shop/db"]
    both = cluster_of(*objects, workload("db-open", f"{name}: db"))
    found = explain(both, "shop/web", f"shop/{name}=db", "80")
    assert (found.outcome, found.allowed) == ("depends", False)
    assert {each.subject: each.result for each in found.cases} == {
        "shop/web → shop/db": "denied",
        "shop/web → shop/db-open": "allowed",
    }
    assert result(both, f"shop/{name}=db") == "its pods have 2 different sets of policies"


def test_replicas_are_different_pods() -> None:
    labels = "app: api, pod-template-hash: h"
    pods = [pod(f"api-h-{n}", labels, f"10.32.0.{n}") for n in (1, 2)]
    cluster = cluster_of(CLOSED, workload("db"), *pods)
    for end in ("db", "app=db", "app=none", "api", "app=api"):
        assert result(cluster, f"shop/{end} shop/{end} 80") == "denied", end
    assert result(cluster, "shop/api-h-1 shop/api 80") == "denied"
    assert result(cluster, "shop/api-h-1 shop/api-h-1 80") == "allowed"


def test_a_changed_template_replaces_its_pods() -> None:
    running = netpol("podSelector: {matchLabels: {v: two}}"), workload("web")
    running += (pod("db-h-1", "app: db, pod-template-hash: h", "10.32.0.1"),)
    assert "shop/db is shop/db-h-1" in said(cluster_of(*running, workload("db")), "shop/db")
    changed = cluster_of(*running, workload("db", "app: db, v: two"))
    assert result(changed, "shop/web shop/app=db 80") == "denied"


@pytest.mark.parametrize(
    ("block", "expected"),
    [
        ("cidr: 0.0.0.0/0", "allowed"),
        ("cidr: 10.0.0.0/8", "allowed"),
        ("cidr: 0.0.0.0/0, except: [10.0.0.0/8]", "denied"),
        ("cidr: 10.40.0.0/16", "depends"),
    ],
)
def test_a_pod_without_an_address_is_anywhere_in_the_range(block: str, expected: str) -> None:
    out = netpol(
        f"podSelector: {{}}, policyTypes: [Egress], egress: [{{to: [{{ipBlock: {{{block}}}}}]}}]"
    )
    found = explain(cluster_of(out, workload("web"), workload("db")), "shop/web", "shop/db", "80")
    assert found.result == expected
    assert ("10.32.0.0/12" in "".join(found.assumed)) is (block != "cidr: 0.0.0.0/0")


def test_nodes_and_pods_in_their_network() -> None:
    block = "{from: [{ipBlock: {cidr: 192.0.2.3/32}}]}"
    objects = (
        netpol(f"podSelector: {{}}, policyTypes: [Ingress, Egress], ingress: [{block}]"),
        *(node(f"n{n}", f"192.0.2.{n}") for n in (1, 2, 3)),
        *(pod(f"host{n}", "app: host", spec=f"nodeName: n{n}, hostNetwork: true") for n in (1, 2)),
        pod("db", "app: db", "10.32.0.1", "nodeName: n1"),
        workload("web"),
    )
    cluster = cluster_of(*objects)
    for host, expected in (
        *(("192.0.2.1", "allowed"), ("node/n1", "allowed"), ("shop/host1", "allowed")),
        *(("192.0.2.2", "denied"), ("shop/host2", "denied"), ("shop/app=host", "depends")),
    ):
        assert result(cluster, f"{host} shop/db 80") == expected, host
        assert result(cluster, f"shop/db {host} 80") == expected, host
    assert result(cluster, "node/n3 shop/db 80") == "allowed"
    assert "on the same Node: allowed" in said(cluster, "shop/web 192.0.2.1 80")
    assert result(cluster, "shop/host1") == "0 policies select it"
    strict = cluster_of(*objects, modes=Modes(own_node=True))
    assert result(strict, "shop/db node/n1 80") == "denied"


def test_a_service_stands_for_its_pods() -> None:
    rule = "{from: [{podSelector: {matchLabels: {app: api}}}], ports: [{port: 5432}, {port: 9}]}"
    cluster = cluster_of(
        netpol(f"podSelector: {{matchLabels: {{app: db}}}}, ingress: [{rule}]"),
        workload("db", container="ports: [{name: sql, containerPort: 5432}]"),
        service("data", "clusterIP: 10.96.0.5, selector: {app: db}", "port: 80, targetPort: sql"),
        service("all", "clusterIP: None, selector: {app: db}", "port: 80, targetPort: sql"),
        service("made", "selector: {app: made}", "port: 80, targetPort: web"),
        service("manual", "clusterIP: 10.96.0.6", "port: 80"),
    )
    for name in (
        "10.96.0.5",
        "shop/data",
        "shop/svc/data",
        "data.shop",
        "data.shop.svc.cluster.local",
    ):
        assert result(cluster, f"shop/app=api {name} 80") == "allowed", name
        assert result(cluster, f"shop/app=web {name} 80") == "denied", name
    assert result(cluster, "shop/app=api shop/data") == "allowed: TCP 80"
    assert result(cluster, "shop/app=api shop/all 80") == "denied"
    assert "named ports have the numbers of" in said(cluster, "shop/app=api shop/made 80")
    with pytest.raises(ConfigError, match="has no such port; it has 80/tcp"):
        result(cluster, "shop/app=api shop/data 5432")
    with pytest.raises(ConfigError, match="policies see the address behind it"):
        result(cluster, "shop/app=api 10.96.0.6 80")


def test_a_domain_name_is_some_address_outside() -> None:
    names = admin("namespaces: {}", '{domainNames: ["*.example.com"]}', "Accept")
    cluster = cluster_of(names, admin("namespaces: {}", "{networks: [0.0.0.0/0]}", priority=2))
    assert result(cluster, "shop/a=b API.example.com. 443") == "allowed"
    assert result(cluster, "shop/a=b example.org 443") == "denied"
    assert "has not looked up an allowed domain name" in said(cluster, "shop/a=b 192.0.2.1 443")


def test_audit_mode_is_shown() -> None:
    for cluster in (
        cluster_of(BOTH, namespace("shop", "weft/policy: audit")),
        cluster_of(BOTH, modes=Modes(audit=True)),
    ):
        found = explain(cluster, "shop/a=b", "shop/c=d", "80")
        assert (found.outcome, found.result) == ("audited", "denied, but passes in audit mode")
        assert result(cluster, "shop/a=b shop/c=d") == "denied; passes in audit mode: everything"
        assert "ingress of shop/a=b: denied (audit mode)" in said(cluster, "shop/a=b")


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("explain -f a.yaml -n shop db web 80", 0),
        ("explain -f a.yaml -n shop web db 80", 1),
        ("explain -f a.yaml -n shop web tier=x 80", 3),
        ("explain -f a.yaml -n shop web db 80 --expect denied", 0),
        ("explain -f a.yaml -n shop web db 80 --expect allowed", 1),
        ("explain -f a.yaml -n shop web tier=x 80 --expect denied", 1),
        ("explain -f a.yaml -n shop web tier=x 80 --expect allowed", 1),
        ("explain -f a.yaml -n shop web db 80 --expect denied --policy-audit", 1),
        ("explain -f sub/b.yaml a.yaml -n shop db web 80", 1),
        ("explain -f . -n shop db web 80", 0),
        ("explain -f . -R -n shop db web 80", 1),
        ("explain -f a.yaml -n shop web --expect denied", 2),
        ("explain -f a.yaml -n shop wbe db 80 --expect denied", 2),
        ("explain -f missing.yaml web db 80", 2),
        ("explain -f a.yaml --no-such-option web db 80", 2),
        ("explain -f a.yaml", 2),
        ("explian -f a.yaml web db 80", 2),
        ("explain --http-addr /nonexistent/weave.sock web db 80", 2),
        ("list --http-addr /nonexistent/weave.sock", 1),
        ("matrix -f a.yaml -n shop", 0),
        ("matrix -f a.yaml -n shop nowhere", 2),
        ("matrix -f a.yaml -n shop --change a.yaml --exit-code", 0),
        ("matrix -f a.yaml -n shop --change sub --exit-code", 1),
    ],
)
def test_exit_codes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str, code: int) -> None:
    objects = netpol("podSelector: {matchLabels: {app: db}}", "db")
    objects += "".join(workload(name, f"app: {name}, tier: x") for name in ("db", "web", "api"))
    (tmp_path / "a.yaml").write_text(objects.replace(", namespace: shop", ""))
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub/b.yaml").write_text(CLOSED)
    monkeypatch.chdir(tmp_path)
    assert main(["policy", *words.split()]) == code


def test_the_output_is_utf_8_in_any_locale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "é.yaml").write_text(CLOSED)
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")
    done = weft("policy", "explain", "-f", "é.yaml", "shop/a=b", "shop/c=d", "80", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (1, "")
    assert done.stdout.startswith("shop/a=b → shop/c=d, TCP 80: denied\n")
    assert "é.yaml has none" in done.stdout
