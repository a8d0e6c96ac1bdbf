"""Tests that any policy file is either read, or refused in one line with the cause and position."""

from __future__ import annotations

import json
import random
import tracemalloc
from itertools import batched, chain, repeat
from typing import Any

import pytest
import yaml

from tests.policy.files import GOOD, as_json, read, refusal
from tests.policy.manifests import all_namespaces, network_pods, read_manifests
from tests.policy.world import policy
from weftnet.base.errors import ConfigError
from weftnet.policy.files.json_reader import read_documents
from weftnet.policy.files.manifests import ManifestReader
from weftnet.policy.files.records import Service, ServicePort

POD = "kind: Pod\nmetadata:\n  name: a\n"
NOT_TEXT = "it is not text in UTF-8"


def names(text: str) -> list[str]:
    return [each.name for each in read(text).policies]


@pytest.mark.parametrize(
    "content",
    [
        GOOD.encode(),
        b"\xef\xbb\xbf" + GOOD.encode(),
        GOOD.replace("\n", "\r\n").encode(),
        GOOD.encode("utf-16"),
        b"\xfe\xff" + GOOD.encode("utf-16-be"),
        b"\xef\xbb\xbf" + json.dumps(as_json("good", note="\N{LOCK}"), indent=1).encode(),
        json.dumps(as_json("good"), indent="\t").replace("\n", "\r\n").encode("utf-16"),
        (
            GOOD + "---\nkind: ConfigMap\ndata:\n  equal: =\n  <: !custom x\n  1: 2024-13-45\n"
        ).encode(),
        json.dumps(as_json("good", note="\N{LOCK}"), indent="\t").encode(),
        (json.dumps(as_json("good")) + "\n---\n" + POD).encode(),
        json.dumps(as_json("good")).replace('"', "").encode(),
        ("# a comment\n---\n---\n" + GOOD + "---\n...\n").encode(),
        (GOOD + "---\n" + GOOD.replace("good", "two")).encode(),
        ("---\nkind: Service\nmetadata: {name: s}\n" + GOOD).encode(),
    ],
)
def test_file_encodings_and_formats(content: bytes) -> None:
    assert read_manifests({"f.yaml": content}).policies[0].name == "good"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_a_policy_is_the_same_however_it_was_saved(encoding: str, line_end: str) -> None:
    text = policy("podSelector:\n  matchLabels:\n    app: db\ningress:\n- ports:\n  - port: 80")
    noted = text.replace("{name:", "{annotations: {note: 数据库 \N{LOCK}}, name:")
    saved = f"# Только база, קובץ\n{noted}".replace("\n", line_end)
    assert "数据库" in saved
    assert read_manifests({"f.yaml": saved.encode(encoding)}) == read(text)
    wrong = saved.replace("port:", "порт:").encode(encoding)
    assert refusal(wrong).startswith("line 12: spec.ingress[0].ports[0].порт: there is no such")


@pytest.mark.parametrize("chunk_len", [1, 2, 3, 1000])
@pytest.mark.parametrize("between", [b"", b"---\r\n"])
def test_files_with_byte_order_marks_are_concatenated(between: bytes, chunk_len: int) -> None:
    texts = (GOOD.removeprefix("---\n").replace("good", name) for name in ("one", "two"))
    content = between.join(each.replace("\n", "\r\n").encode("utf-8-sig") for each in texts)
    reader = ManifestReader()
    reader.read("f.yaml", map(bytes, batched(content, chunk_len, strict=False)))
    assert [each.name for each in reader.result().policies] == ["one", "two"]


def test_a_list_as_kubectl_exports_it() -> None:
    meta = {"name": "a", "namespace": "x", "uid": "1", "managedFields": [{"manager": "kubectl"}]}
    spec = {"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"]}
    items = [
        {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": meta}
        | {"spec": spec, "status": {}},
        {"kind": "Namespace", "metadata": {"name": "x", "labels": {"team": "one"}}},
        {"kind": "Pod", "metadata": meta, "status": {"podIPs": [{"ip": "10.32.0.1"}]}},
    ]
    found = read_manifests({"f.json": json.dumps({"kind": "List", "items": items}).encode()})
    assert [str(each) for each in found.policies] == ["NetworkPolicy x/a"]
    assert network_pods(found)["x/a"].addresses == ("10.32.0.1",)
    assert found.namespaces["x"]["team"] == "one"


def test_workloads_stand_for_their_pods() -> None:
    ports = "[{name: sql, containerPort: 5432}]"
    template = f"{{metadata: {{labels: {{app: db}}}}, spec: {{containers: [{{ports: {ports}}}]}}}}"
    deployment = f"---\nkind: Deployment\nmetadata: {{name: db}}\nspec: {{template: {template}}}\n"
    job = "---\nkind: CronJob\nmetadata: {name: job, namespace: x}\n"
    job += f"spec: {{jobTemplate: {{spec: {{template: {template}}}}}}}\n"
    found = read_manifests({"f.yaml": (GOOD + deployment + job).encode()})
    assert (
        network_pods(found)["default/db"].labels
        == network_pods(found)["x/job"].labels
        == {"app": "db"}
    )
    assert network_pods(found)["default/db"].ports[0].number == 5432


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("hello", "line 1: this is not an object of Kubernetes; it has no kind"),
        ("- a\n- b", "line 1: this is not an object of Kubernetes; it has no kind"),
        (GOOD.encode("utf-32"), f"{NOT_TEXT}: control characters are not allowed (byte 2)"),
        (GOOD.encode("utf-16-le"), f"{NOT_TEXT}: control characters are not allowed (byte 1)"),
        ("# süß\n".encode("latin-1"), f"{NOT_TEXT}: invalid leading UTF-8 octet (byte 3)"),
        ('\n{"kind": "é"}'.encode("latin-1"), "line 2: Invalid UTF-8 encoded string"),
        ('{"kind": 1e999}', "line 1: Number out of range - at `$[...]`"),
        (
            POD + "  labels:\n    app: {{ .Values.app }}\n",
            "line 5: a key is not text; if this is a template, render it first",
        ),
        (
            '{"kind": "List", "items": [\n{"kind": "Secret"},\n7]}',
            "line 3: items[1]: this is not an object of Kubernetes; it has no kind",
        ),
        (
            '{"kind": "List", "items": [\n{"kind": "Secret"},\n{a: 1}]}',
            "line 3: items[1]: this is not an object of Kubernetes; it has no kind",
        ),
        (
            '{"kind": "Secret"}\n{"kind": "Secret"]',
            (
                "line 2: it is not valid YAML: did not find expected <document start>; JSON is "
                "malformed: expected ',' or '}' (byte 36)"
            ),
        ),
        ("kind: " + "[" * 990, "it is nested too deeply"),
        # the JSON decoder's limit depends on Python's version
        ('{"kind": ' + "[" * 500_000, "it is nested too deeply"),
        (
            "kind: Pod\n\tmetadata: {}",
            "line 2: it is not valid YAML: found a tab character that violates indentation",
        ),
        ("kind: [Pod}", "line 1: it is not valid YAML: did not find expected ',' or ']'"),
        ("kind: &a [*a]", "line 1: *a refers to no anchor that is complete"),
        (
            GOOD.replace("podSelector", "podselector"),
            "line 6: spec.podselector: there is no such field; write podSelector",
        ),
        (
            GOOD + "  ingress:\n  - form: []\n",
            "line 8: spec.ingress[0].form: there is no such field; known are from, ports",
        ),
        (
            GOOD + "  ingress:\n    from: []\n",
            "line 7: spec.ingress: this is a mapping, but it has to be a list",
        ),
        (
            GOOD + "  ingress: [{ports: [{port: '80'}]}]\n",
            'line 7: spec.ingress[0].ports[0].port: "80" is text; write the number without quotes',
        ),
        (
            GOOD + "  ingress: [{ports: [{port: 80, endPort: 70}]}]\n",
            "line 7: spec.ingress[0].ports[0].endPort: it is smaller than the port 80",
        ),
        (
            GOOD + "  ingress:\n  - from:\n    - ipBlock:\n        cidr: 10.0.0/8\n",
            (
                'line 10: spec.ingress[0].from[0].ipBlock.cidr: "10.0.0/8" is not a network; write '
                "it as 10.0.0.0/8"
            ),
        ),
        (
            GOOD + "  egress: [{to: [{}]}]",
            (
                "line 7: spec.egress[0].to[0]: it has neither podSelector nor namespaceSelector "
                "nor ipBlock"
            ),
        ),
        (
            POD + "  labels: {app: web, tier: 1}",
            (
                "line 4: metadata.labels.tier: this is a number, but it has to be text; write "
                "it in quotes"
            ),
        ),
        (
            GOOD.replace("networking.k8s.io/v1", "extensions/v1beta1"),
            (
                "line 2: apiVersion: a NetworkPolicy has to be of networking.k8s.io/v1, not "
                "extensions/v1beta1"
            ),
        ),
        (
            GOOD.replace("name: good, ", ""),
            "line 4: metadata: the policy has no name",
        ),
    ],
)
def test_a_refusal_names_cause_and_place(content: str | bytes, reason: str) -> None:
    assert refusal(content) == reason


def test_alias_expansion_is_limited() -> None:
    lines = ["a0: &a0 [1, 1, 1, 1, 1, 1, 1, 1, 1]"]
    lines += [f"a{at}: &a{at} [{', '.join([f'*a{at - 1}'] * 9)}]" for at in range(1, 12)]
    assert refusal("\n".join(lines)) == "line 7: it is too large; aliases may have 1,000,000 values"


@pytest.mark.parametrize("anchor", [f"[{'1, ' * 10_000}]", "a" * 1_000_000], ids=["list", "text"])
def test_the_limit_on_aliases_is_for_the_whole_file(anchor: str) -> None:
    items = "- {kind: Secret, data: *a}\n" * 200
    found = refusal(f"kind: List\nshared: &a {anchor}\nitems:\n{items}")
    assert found.endswith("it is too large; aliases may have 1,000,000 values")


@pytest.mark.parametrize("seed", range(20))
def test_mutated_files_are_parsed_or_refused(seed: int) -> None:
    """Files with some changed characters are read or refused in one line."""
    rng = random.Random(seed)
    text = (
        GOOD + "  ingress:\n  - from:\n    - podSelector: {}\n    ports: [{port: 80}]\n---\n" + POD
    )
    if seed % 2:
        text = json.dumps({"items": list(yaml.safe_load_all(text)), "kind": "List"})
    for _ in range(60):
        changed = list(text)
        for _ in range(rng.randint(1, 6)):
            changed[rng.randrange(len(changed))] = rng.choice("{}[]:,-&*!|>'\"%@`#? \n\t0a\0é~")
        refused = ""
        try:
            read_manifests({"f.yaml": "".join(changed).encode()})
        except ConfigError as err:
            refused = str(err)
        assert not refused or refused.startswith("f.yaml")
        assert "\n" not in refused


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *((word, True) for word in ("y", "Y", "yes", "On", "TRUE")),
        *((word, False) for word in ("n", "No", "off")),
        *((word, None) for word in ("", "~", "NULL")),
        *(
            (word, word)
            for word in ("=", "1:30", "2024-01-02", "yEs", "1.2.3", "0x", "-a", "1e999")
        ),
        *((word, 80) for word in ("80", "+80", "0120", "0o120", "0x50", "0X50", "8_0")),
        *((word, 80.0) for word in ("80.0", "8e1", "080")),
        ("'80'", "80"),
        ("!!str 80", "80"),
        ("!!int '80'", 80),
        ("!!int 1:30", "1:30"),
        ("!!binary d2Vi", "web"),
        ("[&a 1, &a 2, *a]", [1, 2, 2]),
        ("{b: 1, <<: {b: 2}}", {"b": 2}),
        ("{on: 1, 0x10: 2}", {"true": 1, "16": 2}),
        ("[&a {b: 1, c: 1}, {<<: *a, c: 2}]", [{"b": 1, "c": 1}, {"b": 1, "c": 2}]),
        ("{<<: [{b: 1}, {b: 2, c: 2}], '<<': 3}", {"b": 1, "c": 2, "<<": 3}),
    ],
)
def test_yaml_is_read_as_kubernetes_reads_it(text: str, value: object) -> None:
    (document,) = read_documents("f.yaml", [f"a: {text}".encode()])
    assert json.dumps(document.value["a"]) == json.dumps(value)


@pytest.mark.parametrize("length", [1, 7, 1000])
@pytest.mark.parametrize("comma", ["", ","])
def test_json_is_read_in_pieces_of_any_length(length: int, comma: str) -> None:
    """A comma after the last item makes it YAML, which is then read from the beginning."""
    items = [as_json(f"p{number}", note="é" * 3000) | {"status": 12345} for number in range(60)]
    listed = {"apiVersion": "v1", "items": [], "kind": "List"}
    text = json.dumps(listed | {"items": items}, ensure_ascii=False, indent=1)
    raw = (text.replace("\n ]", f"{comma}\n ]")).encode()
    length *= 13
    pieces = (raw[at : at + length] for at in range(0, len(raw), length))
    *found, last = (each.value for each in read_documents("f.json", pieces))
    assert found == items
    assert last == listed


def test_a_stream_of_json_objects() -> None:
    listed = {"kind": "List", "items": [as_json("b"), {"kind": "List", "items": [as_json("c")]}]}
    assert names("".join(map(json.dumps, [as_json("a"), listed, as_json("d")]))) == [*"abcd"]


def test_a_refusal_in_json_has_its_line() -> None:
    wrong = as_json("b", note="\N{LOCK}") | {"spec": {"ingres": []}}
    text = json.dumps({"kind": "List", "items": [as_json("a"), wrong]}, indent="\t")
    line = 1 + text[: text.index("ingres")].count("\n")
    assert refusal(text).startswith(f"line {line}: items[1].spec.ingres: there is no such field")


@pytest.mark.parametrize("dump", [json.dumps, yaml.safe_dump])
@pytest.mark.parametrize("sort_keys", [False, True])
def test_items_take_their_kind_from_a_typed_list(dump: Any, sort_keys: bool) -> None:
    items = [{"metadata": {"name": name}} for name in "ab"]
    value = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicyList", "items": items}
    assert names(dump(value, sort_keys=sort_keys)) == ["a", "b"]
    assert names(dump(value | {"items": None})) == names(dump(value | {"items": []})) == []


def test_concatenated_files_are_taken_apart() -> None:
    found = read("".join(yaml.safe_dump(as_json(name)) for name in "abc"))
    assert [each.name for each in found.policies] == ["a", "b", "c"]
    text = "no --- stands before this object, so kubectl would lose the one above"
    assert found.notes == [f"f.yaml, line 6: {text} (and 1 more like it)"]


def test_concatenated_lists_are_taken_apart() -> None:
    listed = yaml.safe_dump({"apiVersion": "v1", "kind": "List", "items": [as_json("a")]})
    assert names(listed + yaml.safe_dump(as_json("b")) + listed.replace(": a", ": c")) == [*"abc"]


def test_the_last_of_two_keys_counts() -> None:
    found = read(GOOD + "  ingress: [{}]\n  ingress: []\n")
    assert list(found.policies[0].rules.values()) == [()]
    text = "spec.ingress: the key appears twice, and only the last one counts"
    assert found.notes == [f"f.yaml, line 8: {text}"]


def test_a_later_object_replaces_the_earlier() -> None:
    service = "---\napiVersion: v1\nkind: Service\nmetadata: {name: s}\nspec: "
    base = read(f"{GOOD}  ingress: [{{}}]\n{service}{{clusterIP: 10.96.0.5, ports: [{{port: 1}}]}}")
    other = policy("podSelector: {}", "good", "z")
    found = read(f"{GOOD}{other}{service}{{ports: [{{port: 80}}]}}", base=base)
    assert [(each.namespace, *each.rules.values()) for each in found.policies] == [
        ("x", ()),
        ("z", ()),
    ]
    port = ServicePort("", "TCP", 80, 80)
    assert found.services == [Service("default", "s", ("10.96.0.5",), {}, (port,))]
    assert found.notes == ["f.yaml, line 2: this policy replaces an earlier one with the same name"]
    assert [len(*each.rules.values()) for each in base.policies] == [1]
    assert read(GOOD + GOOD).notes == []


def test_the_namespace_is_for_objects_without_one() -> None:
    found = read(f"{POD}{GOOD}---\n{json.dumps(as_json('b'))}", namespace="shop")
    assert list(map(str, found.objects)) == [
        "Pod shop/a",
        "NetworkPolicy x/good",
        "NetworkPolicy shop/b",
    ]
    assert found.policies[1].subject.namespace == "shop"
    assert (found.defaulted, found.namespaces, [*all_namespaces(found)]) == (2, {}, ["shop", "x"])


@pytest.mark.slow
@pytest.mark.parametrize(("start", "piece"), [("", "y\n"), ("a: '", "b"), ("", " ")])
def test_an_endless_object_is_refused(start: str, piece: str) -> None:
    chunks = chain([start.encode()], repeat(piece.encode() * 50_000))
    with pytest.raises(ConfigError, match="f: it is too large; one object may have 16 MiB"):
        ManifestReader().read("f", chunks)


@pytest.mark.parametrize("around", ["%s", '{"kind": "List", "items": [%s]}'])
def test_a_long_object_in_json_is_refused(around: str) -> None:
    text = around % json.dumps({"kind": "Secret", "data": "a" * (16 << 20)})
    assert refusal(text) == "it is too large; one object may have 16 MiB"


@pytest.mark.slow
def test_an_object_with_too_many_values_is_refused() -> None:
    found = refusal("a: [" + "b, " * 1_000_000)
    assert found == "line 1: it is too large; one object may have 1,000,000 values"


def peak_memory(start: str, item: str, end: str) -> int:
    """Return the memory that it takes to read a List of 1,000 items."""
    chunks = chain([start.encode()], repeat(item.encode(), 1000), [end.encode()])
    tracemalloc.start()
    try:
        ManifestReader().read("f", chunks)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_a_list_in_yaml_is_never_in_memory_as_a_whole() -> None:
    item = f"- {{kind: Secret, data: {'a' * 20_000}}}\n"
    assert peak_memory("items:\n", item, "kind: List") < 2_000_000


@pytest.mark.slow
def test_a_list_in_json_is_in_memory_only_as_text() -> None:
    item = json.dumps({"kind": "Secret", "data": [{}] * 500}) + ","
    peak = peak_memory('{"items": [', item, '{"kind": "Secret"}], "kind": "List"}')
    assert peak < 1.5 * 1000 * len(item)
