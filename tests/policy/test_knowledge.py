"""Tests of mapping addresses to pods, from the API server, announcements and the node's records."""

from __future__ import annotations

import random
from pathlib import Path

import msgspec
import pytest

from tests.policy.chance import both
from tests.policy.world import ClusterFromYaml, cluster_policy, policy
from tests.state.support import STORED
from weftnet.base.errors import RemoteProtocolError
from weftnet.base.ip import Family
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.knowledge import snapshot
from weftnet.policy.knowledge.aliases import Aliases
from weftnet.policy.knowledge.announcements import (
    Announcement,
    Kind,
    decode,
    decode_confirmation,
    encode,
    encode_confirmation,
)
from weftnet.policy.knowledge.claims import BRIEF_S, ClaimStore
from weftnet.policy.knowledge.pod_addresses import Attached, Claims, PodAddresses, PodRef
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.rules.model import Node, Pod
from weftnet.policy.rules.objects import KnownPod, read_pod
from weftnet.policy.saved_file import SavedFile


def known(name: str, *addresses: str, uid: str = "1", made_at: str = "", **more: bool) -> KnownPod:
    return KnownPod(Pod("x", name, addresses=addresses), uid, made_at=made_at, **more)  # type: ignore[arg-type]


class Assignment(msgspec.Struct):
    pods: dict[str, Pod]
    local: tuple[LocalPod, ...]


def assign(
    *pods: KnownPod, announced: dict[str, Claims] | None = None, attached: tuple[Attached, ...] = ()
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


def test_an_announced_pod_that_the_api_knows_gets_its_address() -> None:
    announced = {"10.32.0.1": {PodRef("x/new", "2"): True}}
    found = assign(known("old", "10.32.0.1"), known("new", uid="2"), announced=announced)
    assert addresses(found) == {"x/old": (), "x/new": ("10.32.0.1",)}


@pytest.mark.parametrize("has", [True, False])
@pytest.mark.parametrize("stale", [("x/db", "0"), ("x/gone", "1"), ("x/over", "1"), ("x/far", "1")])
def test_a_stale_claim_displaces_no_running_pod(stale: tuple[str, str], has: bool) -> None:
    pods = known("db", "10.32.0.1"), known("over", has_network=False), known("far", "10.32.0.2")
    found = assign(*pods, announced={"10.32.0.1": {PodRef(*stale): has}})
    assert addresses(found) == {"x/db": ("10.32.0.1",), "x/far": ("10.32.0.2",)}


def test_a_stale_claim_displaces_no_announced_pod() -> None:
    claims = {PodRef("x/db", "1"): True, PodRef("x/db", "0"): True}
    assert assign(known("db"), announced={"10.32.0.1": claims}).pods["x/db"].addresses


def test_own_records_override_all() -> None:
    attached = (Attached("v1", ("10.32.0.1",), "x/mine", "3"),)
    announced = {"10.32.0.1": {PodRef("x/theirs", "2"): True}}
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
        updates = {
            ip: {ref(): rng.random() < 0.6 for _ in range(rng.randrange(3))}
            for ip in rng.sample(ips, rng.randrange(2))
        }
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


def test_a_claim_counts_once_its_pod_is_watched_and_until_it_expires() -> None:
    claims = ClaimStore()
    claims.put("10.32.0.1", POD.ref, 10.0, has=True)
    assert not claims.has_changes
    assert not list(claims.watched(has=True))
    assert claims.take_changes({"x/a": known("a")}) == {"10.32.0.1": {POD.ref: True}}
    claims.put("10.32.0.1", POD.ref, 20.0, has=True)
    claims.expire(19.0)
    assert not claims.has_changes
    claims.expire(20.0)
    assert claims.take_changes({}) == {"10.32.0.1": {}}


OLD, NEW = "10.32.0.1", "10.32.0.2"


@pytest.mark.parametrize(
    ("shown", "said", "persistent"),
    [
        ((), [(NEW, True)], {NEW: True}),
        ((NEW,), [(NEW, True)], {}),
        ((OLD,), [(OLD, False)], {OLD: False}),
        ((OLD,), [(OLD, False), (NEW, True)], {OLD: False, NEW: True}),
        ((NEW,), [(OLD, False), (NEW, True)], {}),
        ((NEW,), [(OLD, True)], {}),  # its withdrawal was lost
        ((OLD,), [(OLD, False), (OLD, True)], {OLD: True}),  # others may have only the first
    ],
)
def test_a_claim_lasts_until_the_api_has_caught_up(shown, said, persistent) -> None:
    claims, pod = ClaimStore(), known("a", *shown, uid=POD.uid)
    claims.take_changes({"x/a": pod})
    for address, has in said:
        for each in (POD.ref, PodRef("x/unwatched", ""), PodRef("x/a", "earlier")):
            claims.put(address, each, 10.0, has=has)
    claims.expire(1e9)
    assert claims.of_pod(pod) == persistent
    assert {each for at in (OLD, NEW) for each in claims.holders(at)} <= {POD.ref}
    claims.take_changes({"x/a": None})
    claims.expire(1e9)
    assert not claims.of_pod(pod)


def test_a_guessed_withdrawal_does_not_last() -> None:
    claims, pod = ClaimStore(), known("a", OLD, uid=POD.uid)
    claims.take_changes({"x/a": pod})
    claims.put(OLD, POD.ref, BRIEF_S, has=False, is_guess=True)
    claims.expire(BRIEF_S)
    assert not claims.of_pod(pod)


def test_a_repeated_announcement_is_no_new_attachment() -> None:
    claims = ClaimStore()
    claims.put("10.32.0.1", POD.ref, 1.0, has=True, is_event=True)
    for each in (POD.ref, PodRef("x/stale", "")):
        claims.put("10.32.0.1", each, 2.0, has=True)
    assert claims.last_attached("10.32.0.1") == POD.pod


def test_the_latest_claims_of_a_pod_or_for_an_address_are_kept() -> None:
    claims = ClaimStore()
    for at in range(200):
        claims.put("10.32.1.1", PodRef(f"x/{at}", ""), 1.0, has=True)
        claims.put(f"10.32.0.{at}", POD.ref, 1.0, has=True)
    assert claims.holders("10.32.1.1") == [PodRef(f"x/{at}", "") for at in range(136, 200)]
    assert {*claims.take_changes({"x/a": known("a")})} == {
        f"10.32.0.{at}" for at in range(136, 200)
    }


def test_a_host_keeps_its_address_just_while_its_node_exists() -> None:
    aliases = Aliases()
    aliases.restore({"10.32.0.1": "192.0.2.1", "10.32.0.3": "192.0.2.3"})
    aliases.change_nodes({"old": (("192.0.2.1",), ()), "new": (("192.0.2.2",), ("10.32.0.2",))})
    assert aliases.current() == {"10.32.0.1": "192.0.2.1", "10.32.0.2": "192.0.2.2"}
    aliases.change_nodes({"old": None})
    assert aliases.current() == {"10.32.0.2": "192.0.2.2"}


@pytest.mark.parametrize("order", [("dead", "live"), ("live", "dead")])
def test_a_node_with_the_address_of_a_dead_one_keeps_its_alias(order: tuple[str, str]) -> None:
    shown, aliases = {"dead": ("10.32.0.1",), "live": ("10.32.0.2",)}, Aliases()
    aliases.change_nodes({name: (("192.0.2.1",), shown[name]) for name in order})
    assert aliases.current() == dict.fromkeys(("10.32.0.1", "10.32.0.2"), "192.0.2.1")
    aliases.change_nodes({"dead": None})
    assert aliases.current() == {"10.32.0.2": "192.0.2.1"}


def test_an_alias_of_two_nodes_is_that_of_the_one_that_remains() -> None:
    aliases, alias = Aliases(), ("10.32.0.1",)
    aliases.change_nodes({"live": (("192.0.2.1",), alias), "dead": (("192.0.2.2",), alias)})
    assert aliases.current() == {}
    aliases.set_removed(frozenset({"dead"}))
    assert aliases.current() == {"10.32.0.1": "192.0.2.1"}
    aliases.change_nodes({"dead": None})
    aliases.change_nodes({"live": (("192.0.2.1",), ())})  # it is about to repair its annotation
    assert aliases.current() == {"10.32.0.1": "192.0.2.1"}


def test_a_hosts_address_stands_for_its_nodes_of_the_same_family_if_there_is_one() -> None:
    hosts, aliases = ("10.32.0.9", "fd00::9"), Aliases()
    for node, wanted in (
        (("2001:db8::1",), ["2001:db8::1"] * 2),
        (("192.0.2.1", "2001:db8::1"), ["192.0.2.1", "2001:db8::1"]),
        (("192.0.2.1",), ["192.0.2.1"] * 2),
    ):
        aliases.change_nodes({"one": (node, hosts)})
        assert aliases.current() == dict(zip(hosts, wanted, strict=True))


@pytest.mark.parametrize("shape", [[], [1], [2, 5], [1, -1], [1, "5"], "text"])
def test_only_confirmations_count(shape: object) -> None:
    assert decode_confirmation(msgspec.msgpack.encode(shape)) is None
    assert decode_confirmation(encode_confirmation(5)[:-1]) is None
    assert decode_confirmation(encode_confirmation(5)) == 5


def test_many_pods_need_several_messages() -> None:
    pods = [Attached("v", (f"10.32.{at >> 8}.{at & 255}",), f"x/p{at}", "") for at in range(5000)]
    messages = arrived(encode(pods))
    assert len(messages) == 2
    assert len({claim for each in messages for claim in each.claims()}) == 5000


def test_the_reserved_fields_keep_their_places_and_types() -> None:
    (message,) = encode([POD], kind=Kind.EVENT)
    pods = [["x/a", "uid", ["10.32.0.1"], []]]
    assert msgspec.msgpack.decode(message) == [1, pods, "", [], 0, [], "", [], [], 2, []]


def test_later_message_version_is_ignored() -> None:
    assert decode(msgspec.msgpack.encode([2, [], "", [], 0, [], "more"])) is None
    assert (
        decode(msgspec.msgpack.encode([1, [], "", [], 0, [], "", [], [], 9, [], "more"]))
        is not None
    )


@pytest.mark.parametrize(
    "shape",
    [
        [],
        [1],
        [1, [["x/a", "uid", ["10.32.0"]]]],
        [1, [["", "uid", []]]],
        [1, [["x" * 400, "uid", []]]],
        [1, [["x/a", "u", ["10.32.0.1"] * 9000]]],
        [1, [["x/a", "u", ["fd00::1"]]]],
        *([1, [["x/a", "u", [], [each]]]] for each in ("10.32.0.1", "FD00::1", "fe80::1%a", "")),
        [1, [["x/a", "u", [], ["fd00::1"] * 9000]]],
        [1, [], "", [], 0, [], "", [], [], 2, [["x/a", "u", ["10.32.0"]]]],
    ],
)
def test_malformed_announcements(shape: object) -> None:
    with pytest.raises(RemoteProtocolError):
        decode(msgspec.msgpack.encode(shape))


def test_any_bytes() -> None:
    rng = random.Random(1)
    (message,) = encode([POD])
    for _ in range(3000):
        changed = bytearray(message)
        for _ in range(rng.randint(1, 4)):
            changed[rng.randrange(len(changed))] = rng.randrange(256)
        try:
            found = decode(bytes(changed[: rng.randint(0, len(changed))]))
        except RemoteProtocolError:
            continue
        if found is not None:
            assert all(Family.of(address) for address, _, _ in found.claims())


# ---- memory ----


def test_last_state_is_persisted(tmp_path: Path) -> None:
    file = tmp_path / snapshot.FILE
    assert snapshot.load(file) is None
    state = ClusterSnapshot({"x/a": known("a", "10.32.0.1")}, {"x": {"team": "a"}}, {}, {})
    SavedFile(file).replace(snapshot.encode(state))
    assert snapshot.load(file) == state
    assert file.stat().st_mode & 0o777 == 0o600
    file.write_bytes(file.read_bytes()[:-3])
    assert snapshot.load(file) is None


def with_ipv6_blocks(pod: tuple[str, ...], node: tuple[str, ...]) -> ClusterSnapshot:
    block = "{cidr: '::/0', except: ['fd00::/8', '2001:db8:1:2:3:4:5:6/128']}"
    allow, deny = ClusterFromYaml(
        policy(f"podSelector: {{}}\ningress: [{{from: [{{ipBlock: {block}}}]}}, {{}}]")
        + cluster_policy(
            "subject: {namespaces: {}}\n"
            "egress: [{action: Deny, to: [{networks: [0.0.0.0/0, '::/0']}, {nodes: {}}]}]"
        )
    ).read.policies
    pods, nodes = {"x/a": KnownPod(Pod("x", "a", addresses=pod))}, {"one": Node({}, node)}
    return ClusterSnapshot(pods, {"x": {}}, {"x/p": allow}, {"c": deny}, nodes=nodes)


def test_both_families_are_persisted(tmp_path: Path) -> None:
    pod, host, node = both("10.32.0.1"), both("10.32.0.9"), both("192.0.2.1")
    state = msgspec.structs.replace(
        with_ipv6_blocks(pod, node),
        announced=dict.fromkeys(pod, PodRef("x/a", "a")),
        hosts=dict(zip(host, node, strict=True)),
        node_addresses=node,
        withdrawn=((pod[1], PodRef("x/b", "b")),),
        outside_peers=frozenset([7]),
    )
    (file := tmp_path / snapshot.FILE).write_bytes(snapshot.encode(state))
    assert snapshot.load(file) == state


def test_the_file_of_release_0_2_0_gains_the_ipv6_ranges_of_its_blocks() -> None:
    """The ``memory.save`` of that release, which knew only IPv4, wrote the file."""
    state = msgspec.structs.replace(with_ipv6_blocks(("10.32.0.1",), ("192.0.2.1",)), form=1)
    assert snapshot.load(STORED / "3a27b9a" / snapshot.FILE) == state


def test_a_file_that_cannot_be_updated_is_never_read_again(tmp_path: Path) -> None:
    path, socket = tmp_path / "state", tmp_path / "socket"
    file = SavedFile(path, socket)
    assert file.replace(b"first") is None
    (obstacle := tmp_path / ".state.new").mkdir()
    assert isinstance(file.replace(b"second"), OSError)
    assert SavedFile(path, socket).current.read_bytes() == b"second"
    obstacle.rmdir()
    assert file.replace(b"third") is None
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"third"]
    obstacle.mkdir()
    (tmp_path / ".socket.state.new").mkdir()
    with pytest.raises(IsADirectoryError):
        file.replace(b"fourth")
    assert not file.current.exists()
