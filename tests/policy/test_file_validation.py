"""Tests that objects in files get the API server's defaults, and that mistakes are refused."""

from __future__ import annotations

import json

import pytest

from tests.fuzz.text import policies
from tests.policy.files import GOOD, as_json, read, refusal
from tests.policy.world import cluster_policy, policy
from weftnet.policy.files.records import Service, ServicePort
from weftnet.policy.rules.model import Direction, Rule
from weftnet.policy.rules.network_policy import read_network_policy


def named(metadata: str) -> str:
    return GOOD.replace("name: good, namespace: x", metadata)


def port(text: str) -> str:
    return policy(f"ingress: [{{ports: [{{{text}}}]}}]")


def block(text: str) -> str:
    return policy(f"egress: [{{to: [{{ipBlock: {{{text}}}}}]}}]")


def selector(text: str) -> str:
    return policy(f"podSelector: {{{text}}}")


def cluster(spec: str) -> str:
    return cluster_policy(f"subject: {{namespaces: {{}}}}\n{spec}")


def to(peer: str, more: str = "", action: str = "Accept") -> str:
    return cluster(f"egress: [{{action: {action}, to: [{{{peer}}}], {more}}}]")


def protocol(text: str) -> str:
    return to("namespaces: {}", f"protocols: [{{{text}}}]")


def thing(kind: str, spec: str = "{}", version: str = "v1", metadata: str = "name: a") -> str:
    return f"---\napiVersion: {version}\nkind: {kind}\nmetadata: {{{metadata}}}\nspec: {spec}\n"


def pod(ports: str) -> str:
    return thing("Pod", f"{{containers: [{{name: c, image: c, ports: [{ports}]}}]}}")


def workload(kind: str, more: str, version: str = "apps/v1", labels: str = "app: a") -> str:
    spec = "{containers: [{name: c, image: c}]}"
    template = f"template: {{metadata: {{labels: {{{labels}}}}}, spec: {spec}}}"
    return thing(kind, f"{{{template}, {more}}}", version)


OWN = "selector: {matchLabels: {app: a}}"
RULE = "{action: Deny, from: [{namespaces: {}}]}"

#: A manifest, and a part of the reason why it is refused.
REFUSED = [
    (GOOD + "ingress: []", "line 7: ingress: there is no such field"),
    (GOOD.replace("NetworkPolicy", "Networkpolicy"), "line 3: kind: there is no kind"),
    (GOOD.replace("NetworkPolicy", "NetworkPolicies"), "write NetworkPolicy"),
    (GOOD.replace("NetworkPolicy", "Policy"), 'networking.k8s.io has no kind "Policy"'),
    (GOOD.replace("/v1", "/v1beta1"), "has to be of networking.k8s.io/v1"),
    (GOOD.replace("k8s", "k8"), "has to be of networking.k8s.io/v1"),
    (GOOD.replace("apiVersion", "apiversion"), "has to be of networking.k8s.io/v1"),
    (thing("pod"), "write Pod"),
    (thing("Deploymnet", version="apps/v1"), "write Deployment"),
    (workload("Deployment", OWN, "extensions/v1beta1"), "has to be of apps/v1"),
    (named("generateName: a-"), "the policy has no name"),
    (named("name: 1"), "metadata.name: this is a number"),
    (named("name: a, namspace: b"), "metadata.namspace: there is no such field; write namespace"),
    (named("name: a, annotations: {a: true}"), "write it in quotes"),
    (selector("matchLabels: {a: y}"), "this is true or false"),
    (selector("matchLabels: {a: 1e3}"), "this is a number"),
    (selector("app: web"), "spec.podSelector.app: there is no such field"),
    (selector("matchExpressions: [{key: a, operator: in, values: [b]}]"), "the operator 'in'"),
    (policy("ingress: [{from: [null]}]"), "it has neither"),
    (policy("policyTypes: [ingress]"), "neither Ingress nor Egress"),
    (port("port: 8000-9000"), "a range has port and endPort"),
    (port("port: ''"), "is no name"),
    (port("port: 0"), "from 1 to 65535"),
    (port("port: 80.5"), "this is a fraction"),
    (port("port: true"), "this is true or false"),
    (port("port: 80, endPort: 65536"), "ports are numbers"),
    (port("port: 80, protocol: tcp"), "none of TCP, UDP, SCTP"),
    *((block(f"cidr: '{each}'"), "is not a network") for each in ("", "10.0.0.1", "010.0.0.0/8")),
    (cluster("").replace("  priority: 10\n", ""), "spec.priority: it is missing"),
    (cluster("").replace("10", "1001"), "between 0 and 1000"),
    (cluster("").replace("Admin", "admin"), "neither Admin nor Baseline"),
    (cluster_policy("subject: {}"), "spec.subject: it needs one of"),
    (cluster_policy("subject: {nodes: {}}"), "spec.subject: it needs one of"),
    (cluster("ingress: [null]"), "spec.ingress[0].action"),
    (cluster("ingress: [{action: Deny, from: []}]"), "from: it is missing"),
    (
        cluster("ingress: [{action: Deny, from: [{networks: [10.0.0.0/8]}]}]"),
        "only be destinations",
    ),
    (to("nodes: {}", action="Allow"), "none of Accept, Deny, Pass"),
    (to("nodes: {}, namespaces: {}"), "several kinds of peer"),
    (to("nodes: {matchExpressions: [{key: a, operator: Is}]}"), "the operator 'Is'"),
    (to("domainNames: [a.io]", action="Deny"), "with the action Accept"),
    *(
        (to(f"domainNames: ['{each}']"), "is not a domain name")
        for each in ("*", "io", "*.io", "a.*.io", "_sip.a.io", "https://a.io")
    ),
    (protocol("tcp: {destinationPort: {number: 0}}"), "from 1 to 65535"),
    (thing("Pod", "{hostnetwork: true}"), "write hostNetwork"),
    (pod("{containerPort: '80'}"), "this is text"),
    (pod("{name: web}"), "containers[0].ports[0]: ports are numbers"),
    (pod("{containerPort: 80, protocol: tcp}"), "none of TCP, UDP, SCTP"),
    (workload("Deployment", OWN, labels="app: a, v: 1.5"), "template.metadata.labels.v"),
    (thing("Deployment", version="apps/v1"), "spec.template: it is missing"),
    (thing("Service", "{ports: [{port: 80, targetPort: '80'}]}"), "without quotes"),
    (thing("Service", "{ports: [{port: 80, targetPort: -1}]}"), "targetPort: ports are numbers"),
]

#: Manifests that only the API server refuses.
INVALID = [
    named('name: "Deny_All\\0", namespace: a/b'),
    named("name: a, finalizers: [a], creationTimestamp: today, labels: {a: b c}"),
    selector('matchLabels: {a/b/c: "*\\e"}'),
    port('port: "HTTP\\x01"'),
    *(
        block(f"cidr: '{each}'")
        for each in ("10.1.2.3/8", "::ffff:10.0.0.0/104", "10.0.0.0/255.0.0.0", "::%a/0")
    ),
    *(
        block(f"cidr: 10.0.0.0/8, except: ['{each}']")
        for each in ("192.168.0.0/16", "0.0.0.0/0", "::a00:0/120")
    ),
    to("networks: []"),
    to("domainNames: [a.io, a.io]", "protocols: [{destinationNamedPort: web}]"),
    thing("Pod", metadata='name: "a/b\\b", namespace: "<\\x01"'),
    thing("Pod") + "status: {podIP: none}",
    pod("{containerPort: 80, name: a_b}, {containerPort: 81, name: a_b}"),
    workload("Deployment", OWN, labels="app: b"),
    thing("Service", "{ports: [{port: 80}], clusterIP: none}"),
]

#: Manifests that are taken without a note.
TAKEN = [
    named("name: a.b-c, creationTimestamp: null, annotations: {Example.org/A: b}"),
    selector("matchLabels: {app.kubernetes.io/name: A_b.c, empty: '', time: 2024-01-02}"),
    port("port: 8e1, protocol: null"),
    port("port: 1-a"),
    json.dumps(as_json("a") | {"spec": {"ingress": [{"ports": [{"port": 80.0}]}]}}),
    block("cidr: '2001:DB8::/32', except: ['2001:db8:1::/48']"),
    policy("policyTypes: [Egress, Egress]"),
    cluster("").replace("v1alpha2", "v1beta1").replace("10", "0"),
    to("domainNames: ['*.Example.org.', a_b.io]"),
    protocol("destinationNamedPort: web"),
    thing("Service", "{ports: [{port: 80}]}", metadata="name: 1a"),
]


@pytest.mark.parametrize(("text", "reason"), REFUSED, ids=range(len(REFUSED)))
def test_mistakes_are_refused_with_their_line(text: str, reason: str) -> None:
    found = refusal(text)
    assert found.startswith("line ")
    assert reason in found


@pytest.mark.parametrize("text", TAKEN, ids=range(len(TAKEN)))
def test_what_the_api_server_takes_is_taken(text: str) -> None:
    found = read(text)
    assert (len(found.objects), found.notes) == (1, [])


@pytest.mark.parametrize("text", INVALID, ids=range(len(INVALID)))
def test_queries_cope_with_what_only_the_api_server_refuses(text: str) -> None:
    assert len(read(text).objects) == 1
    policies(f"{text}\n{thing('Pod', metadata='name: b, namespace: x')}".encode())


def test_null_is_dropped_from_a_mapping_and_empty_in_a_list() -> None:
    (found,) = read(policy("podSelector: {matchLabels: {a: }}\ningress:\n-\negress:")).policies
    assert found.subject.pods.requirements == ()
    assert found.rules == {Direction.INGRESS: (Rule(1),)}


def test_a_stored_policy_may_have_what_earlier_versions_took() -> None:
    block = {"ipBlock": {"cidr": "10.1.2.3/8"}}
    value = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy"}
    meta = {"name": "a", "namespace": "x", "uid": "1"}
    text = json.dumps({**value, "metadata": meta, "spec": {"ingress": [{"from": [block]}]}})
    on_node = read_network_policy(text.encode())
    assert on_node.problem == ""
    assert read(text).policies == [on_node]


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (policy("egress: []"), "spec.egress: it has no effect, and egress stays open"),
        (policy("policyTypes: [Egress]\ningress: [{}]"), "policyTypes has to name Ingress"),
        (
            to("domainNames: [a.io]", action="Deny").replace("{name:", "{uid: u, name:"),
            "nodes do not understand this, and fail closed",
        ),
        ("kind: Pod\nmetadata: {name: a}", "it has no apiVersion, so kubectl would refuse it"),
    ],
)
def test_what_is_valid_but_surprising_gets_a_note(text: str, note: str) -> None:
    found = read(text)
    assert len(found.objects) == len(found.notes) == 1
    assert note in found.notes[0]


@pytest.mark.parametrize(
    ("kind", "version"),
    [
        ("NetworkPolicy", "projectcalico.org/v3"),
        ("GlobalNetworkPolicy", "crd.projectcalico.org/v1"),
        ("CiliumNetworkPolicy", "cilium.io/v2"),
        ("CiliumClusterwideNetworkPolicy", "cilium.io/v2"),
        ("ClusterNetworkPolicy", "crd.antrea.io/v1beta1"),
        ("FQDNNetworkPolicy", "networking.gke.io/v1alpha1"),
        ("MultiNetworkPolicy", "k8s.cni.cncf.io/v1beta1"),
        ("AdminNetworkPolicy", "policy.networking.k8s.io/v1alpha1"),
    ],
)
def test_other_kinds_of_policy_get_a_note(kind: str, version: str) -> None:
    found = read(thing(kind, version=version) * 3)
    (note,) = found.notes
    assert not found.objects
    assert note.startswith(f"f.yaml, line 2: Weftnet does not enforce {kind}")
    assert note.endswith("(and 2 more like it)")


def test_other_kinds_are_skipped() -> None:
    core = ("ServiceAccount", "PodTemplate", "Secret", "Endpoints", "ConfigMap", "ResourceQuota")
    text = "".join(thing(kind) for kind in core)
    text += thing("Service", "{ports: 1}", "serving.knative.dev/v1")
    text += thing("Node", version="longhorn.io/v1beta2")
    text += thing("Ingress", version="networking.k8s.io/v1")
    text += thing("ControllerRevision", version="apps/v1")
    found = read(text)
    assert (found.objects, found.notes) == ({}, [])


def test_the_defaults_of_workloads() -> None:
    text = workload("Deployment", OWN) + workload("StatefulSet", f"{OWN}, replicas: 3")
    text += workload("DaemonSet", OWN).replace("containers", "hostNetwork: true, containers")
    text += workload("Job", "parallelism: 2", "batch/v1")
    found = read(text).pods
    assert [each.kind for each in found if each.host_network] == ["DaemonSet"]
    assert found[3].pod.labels == {"app": "a", "job-name": "a", "batch.kubernetes.io/job-name": "a"}


def test_an_exported_pod_and_service() -> None:
    owner = "{apiVersion: apps/v1, kind: ReplicaSet, name: r, uid: u, controller: true}"
    text = thing("Pod", "{nodeName: one}", metadata=f"name: a, ownerReferences: [{owner}]")
    ports = "[{port: 53, protocol: UDP, targetPort: dns, nodePort: 30053}]"
    addresses = "clusterIPs: ['fd00::a', 10.96.0.10]"
    text += thing("Service", f"{{selector: {{app: a}}, ports: {ports}, {addresses}}}")
    found = read(text)
    assert (found.pods[0].node, found.pods[0].owner) == ("one", "ReplicaSet/r")
    dns = ServicePort("", "UDP", 53, "dns", 30053)
    assert found.services == [
        Service("default", "a", ("10.96.0.10", "fd00::a"), {"app": "a"}, (dns,))
    ]
