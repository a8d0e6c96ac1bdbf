"""Which pod has an address: by the API, by announcements, and by this node's own records."""

from __future__ import annotations

import random
from pathlib import Path

import msgspec
import pytest

from weftnet.base.errors import RemoteProtocolError
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.knowledge import snapshot
from weftnet.policy.knowledge.announcements import (
    KEEP_S,
    REPEAT_S,
    Announcement,
    Announcements,
    decode,
    encode,
    encode_others,
)
from weftnet.policy.knowledge.pod_addresses import Attached, PodAddresses, PodRef
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.rules.model import Pod
from weftnet.policy.rules.objects import KnownPod, read_pod


def known(name: str, *addresses: str, uid: str = "1", made_at: str = "", **more: bool) -> KnownPod:
    return KnownPod(Pod("x", name, addresses=addresses), uid, made_at=made_at, **more)  # type: ignore[arg-type]


class Assignment(msgspec.Struct):
    pods: dict[str, Pod]
    local: tuple[LocalPod, ...]


def assign(
    *pods: KnownPod, announced: dict[str, PodRef] | None = None, attached: tuple[Attached, ...] = ()
) -> Assignment:
    pod_addresses = PodAddresses()
    found = pod_addresses.change({each.pod.key: each for each in pods}, announced or {}, attached)
    return Assignment({key: pod for key, pod in found.items() if pod}, pod_addresses.local)


def addresses(found: Assignment) -> dict[str, tuple[str, ...]]:
    return {key: pod.addresses for key, pod in found.pods.items()}


def test_the_address_of_a_pod_that_has_ended_is_free() -> None:
    over = known("old", has_network=False)
    assert addresses(assign(over, known("new", "10.32.0.1"))) == {"x/new": ("10.32.0.1",)}


def test_newer_of_two_running_pods_has_the_address() -> None:
    old = known("old", "10.32.0.1", made_at="2026-01-01T00:00:00Z")
    new = known("new", "10.32.0.1", made_at="2026-01-02T00:00:00Z")
    for pods in ((old, new), (new, old)):
        assert addresses(assign(*pods)) == {"x/old": (), "x/new": ("10.32.0.1",)}


def test_announcements_override_the_api() -> None:
    announced = {"10.32.0.1": PodRef("x/new", "2")}
    found = assign(known("old", "10.32.0.1"), known("new", uid="2"), announced=announced)
    assert addresses(found) == {"x/old": (), "x/new": ("10.32.0.1",)}


def test_own_records_override_all() -> None:
    attached = (Attached("v1", ("10.32.0.1",), "x/mine", "3"),)
    announced = {"10.32.0.1": PodRef("x/theirs", "2")}
    found = assign(
        *(known("api", "10.32.0.1"), known("theirs", uid="2"), known("mine", uid="3")),
        announced=announced,
        attached=attached,
    )
    assert addresses(found) == {"x/api": (), "x/theirs": (), "x/mine": ("10.32.0.1",)}
    assert found.local == (LocalPod("x/mine", ("10.32.0.1",), ("v1",)),)


def test_the_successor_of_a_pod_with_its_name_has_no_labels_yet() -> None:
    """A pod of a StatefulSet: the API may still show the one before."""
    attached = (Attached("v1", ("10.32.0.2",), "x/db-0", "2"),)
    found = assign(known("db-0", "10.32.0.1", uid="1"), attached=attached)
    assert addresses(found) == {"x/db-0": ("10.32.0.1",)}
    (local,) = found.local
    assert local.key not in found.pods
    assert local.namespace == "x"


def test_containers_without_a_name_are_found_by_their_address() -> None:
    attached = (Attached("v1", ("10.32.0.1",)), Attached("v2", ("10.32.0.9",)))
    found = assign(known("adopted", "10.32.0.1"), attached=attached)
    assert found.local == (LocalPod("x/adopted", ("10.32.0.1",), ("v1",)),)


def test_all_interfaces_of_a_pod_are_its_own() -> None:
    attached = (
        Attached("v1", ("10.32.0.1",), "x/a", "1"),
        Attached("v2", ("10.32.0.2", "10.32.0.3"), "x/a", "1"),
    )
    found = assign(known("a", "10.32.0.1"), attached=attached)
    assert found.local == (LocalPod("x/a", ("10.32.0.1", "10.32.0.2", "10.32.0.3"), ("v1", "v2")),)
    assert addresses(found)["x/a"] == ("10.32.0.1", "10.32.0.2", "10.32.0.3")


@pytest.mark.parametrize("seed", range(20))
def test_changes_add_up_to_the_assignment_of_the_whole_state(seed: int) -> None:
    rng = random.Random(seed)
    ips, names = [f"10.32.0.{at}" for at in range(5)], "abcd"
    pod_addresses, pods, api, announced, attached = PodAddresses(), {}, {}, {}, ()

    def ref() -> PodRef:
        return PodRef(f"x/{rng.choice(names)}", rng.choice(("", "1", "2")))

    for _ in range(100):
        changed = {
            f"x/{name}": rng.choice(
                (None, known(name, *rng.sample(ips, 2), uid=rng.choice("12"), made_at=name))
            )
            for name in rng.sample(names, rng.randrange(3))
        }
        updates = {ip: rng.choice((None, None, ref())) for ip in rng.sample(ips, rng.randrange(2))}
        if rng.random() < 0.3:
            owners = (rng.choice((ref(), PodRef("", ""))) for _ in ips)
            every = [
                Attached(ip, (ip,), one.pod, one.uid) for ip, one in zip(ips, owners, strict=True)
            ]
            attached = tuple(rng.sample(every, rng.randrange(3)))
        api, announced = api | changed, announced | updates
        pods |= pod_addresses.change(changed, updates, attached)
        whole = assign(*filter(None, api.values()), announced=announced, attached=attached)
        assert {key: pod for key, pod in pods.items() if pod} == whole.pods
        assert pod_addresses.local == whole.local


def test_the_kubelets_uid_of_a_static_pod() -> None:
    shape = {
        "metadata": {
            "name": "etcd",
            "namespace": "kube-system",
            "uid": "of-the-mirror",
            "annotations": {"kubernetes.io/config.hash": "of-the-file", "other": "x"},
        },
        "status": {"podIPs": [{"ip": "10.32.0.1"}, {"ip": "fd00::1"}]},
    }
    found = read_pod(msgspec.json.encode(shape))
    assert found.uid == "of-the-file"
    assert found.pod.addresses == ("10.32.0.1", "fd00::1")


# ---- announcements ----

POD = Attached("v1", ("10.32.0.1",), "x/a", "uid")


def arrived(messages: list[bytes]) -> list[Announcement]:
    return [found for found in map(decode, messages) if found is not None]


def test_announcements_expire() -> None:
    received = Announcements()
    (message,) = arrived(encode([POD], ("192.0.2.1",), ["10.32.0.9"]))
    assert received.receive(message, 0.0)
    assert not received.receive(message, 1.0)
    assert received.pods == {"10.32.0.1": PodRef("x/a", "uid")}
    assert received.hosts == {"10.32.0.9": "192.0.2.1"}
    assert received.take_changes() == received.pods
    assert not received.expire(KEEP_S, is_gone)
    assert received.expire(KEEP_S + 2 * REPEAT_S, is_gone)
    assert received.take_changes() == {"10.32.0.1": None}
    assert not received.pods
    assert not received.hosts


def is_gone(_address: str, _node: str) -> bool:
    return False


def test_a_silent_host_keeps_its_address_while_its_node_exists() -> None:
    received = Announcements()
    received.receive(arrived(encode([], ("192.0.2.1",), ["10.32.0.9"]))[0], 0.0)
    assert not received.expire(1e6, lambda _, node: node == "192.0.2.1")
    assert received.hosts == {"10.32.0.9": "192.0.2.1"}


def test_a_host_replaces_its_addresses_and_other_nodes_do_not() -> None:
    received = Announcements()
    stale = encode_others({"10.32.0.9": "192.0.2.1"})
    for message in arrived([*stale, *encode([], ("192.0.2.1",), ["10.32.0.8"]), *stale]):
        received.receive(message, 0.0)
    assert received.hosts == {"10.32.0.8": "192.0.2.1"}


def test_a_hosts_address_stands_for_its_nodes_of_the_same_family_if_there_is_one() -> None:
    hosts, received, neighbour = ["10.32.0.9", "fd00::9"], Announcements(), Announcements()
    for node, wanted in (
        (("2001:db8::1",), ["2001:db8::1"] * 2),
        (("192.0.2.1", "2001:db8::1"), ["192.0.2.1", "2001:db8::1"]),
        (("192.0.2.1",), ["192.0.2.1"] * 2),
    ):
        assert received.receive(arrived(encode([], node, hosts))[0], 0.0)
        assert received.hosts == dict(zip(hosts, wanted, strict=True))
    neighbour.receive(arrived(encode_others(received.hosts))[0], 0.0)
    assert neighbour.hosts == received.hosts


def test_announcements_do_not_expire_while_the_api_is_down() -> None:
    received = Announcements()
    received.receive(arrived(encode([POD]))[0], 0.0)
    received.refresh_pods(KEEP_S - 1)
    assert not received.expire(KEEP_S + 1, is_gone)
    assert received.expire(2 * KEEP_S, is_gone)


def test_a_pod_with_a_former_address_of_a_host_is_not_that_host() -> None:
    received = Announcements()
    for message in arrived(encode([], ("192.0.2.1",), POD.addresses) + encode([POD])):
        received.receive(message, 0.0)
    assert not received.hosts


def test_many_pods_need_several_messages() -> None:
    pods = [Attached("v", (f"10.32.{at >> 8}.{at & 255}",), f"x/p{at}", "") for at in range(5000)]
    received = Announcements()
    messages = arrived(encode(pods, request=7))
    assert [each.request for each in messages] == [0, 7]
    for message in messages:
        received.receive(message, 0.0)
    assert len(received.pods) == 5000


def test_later_message_version_is_ignored() -> None:
    assert decode(msgspec.msgpack.encode([2, [], "", [], 0, [], "more"])) is None
    assert decode(msgspec.msgpack.encode([1, [], "", [], 0, [], "", [], [], "more"])) is not None
    assert decode(msgspec.msgpack.encode([1, [], "", []])) is not None  # the form before requests


@pytest.mark.parametrize(
    "shape",
    [
        [],
        [1],
        [1, [["x/a", "uid", ["10.32.0"]]]],
        [1, [["", "uid", []]]],
        [1, [["x" * 400, "uid", []]]],
        [1, [], "host", ["10.32.0.1"]],
        [1, [["x/a", "u", ["10.32.0.1"] * 9000]]],
        [1, [["x/a", "u", ["fd00::1"]]]],
        *([1, [["x/a", "u", [], [each]]]] for each in ("10.32.0.1", "FD00::1", "fe80::1%a", "")),
        [1, [["x/a", "u", [], ["fd00::1"] * 9000]]],
        [1, [], "", [], 0, [], "host"],
        [1, [], "", [], 0, [], "", [], [["fd00::1", "\0"]]],
    ],
)
def test_malformed_announcements(shape: object) -> None:
    with pytest.raises(RemoteProtocolError):
        decode(msgspec.msgpack.encode(shape))


def test_any_bytes() -> None:
    rng = random.Random(1)
    (message,) = encode([POD], ("192.0.2.1",), ["10.32.0.9"])
    for _ in range(3000):
        changed = bytearray(message)
        for _ in range(rng.randint(1, 4)):
            changed[rng.randrange(len(changed))] = rng.randrange(256)
        try:
            found = decode(bytes(changed[: rng.randint(0, len(changed))]))
        except RemoteProtocolError:
            continue
        if found is not None:
            Announcements().receive(found, 0.0)


# ---- memory ----


def test_last_state_is_persisted(tmp_path: Path) -> None:
    file = tmp_path / snapshot.FILE
    assert snapshot.load(file) is None
    state = ClusterSnapshot({"x/a": known("a", "10.32.0.1")}, {"x": {"team": "a"}}, {}, {})
    snapshot.save(file, state)
    assert snapshot.load(file) == state
    assert file.stat().st_mode & 0o777 == 0o600
    file.write_bytes(file.read_bytes()[:-3])
    assert snapshot.load(file) is None
