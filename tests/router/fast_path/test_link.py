"""Tests of the heartbeats over VXLAN.

Ref: docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

import pytest

from weftnet.contract.overlays import FAST_ACK, FAST_SILENCE, LinkState
from weftnet.router.fast_path.link import (
    ACK_AGAIN_S,
    FAST_HEARTBEAT_S,
    IDLE_HEARTBEAT_S,
    SILENT_S,
    SLOW_DOWN_AFTER_S,
    SLOW_HEARTBEAT_S,
    FastAction,
    FastLink,
    FastState,
    SendHeartbeat,
    SendMessage,
)
from weftnet.router.liveness import LinkStatus

UID = 0x1DD99DD11DD99DD1


def passed(link: FastLink, until: float) -> list[float]:
    """Let time pass; when heartbeats were sent."""
    beats = []
    while (deadline := link.deadline) <= until:
        link.timeout(deadline)
        beats += [deadline for action in link.take_actions() if action == SendHeartbeat()]
    return beats


def up(now: float = 0.0) -> FastLink:
    link = FastLink(UID, now)
    link.timeout(now)
    link.heartbeat(UID, 1452, now)
    link.set_acknowledged(True, now)
    link.take_actions()
    assert link.state is FastState.UP
    return link


def test_it_is_up_when_both_ends_got_heartbeats() -> None:
    link = FastLink(UID, 0.0)
    link.timeout(0.0)
    assert link.take_actions() == [SendHeartbeat()]
    assert link.heartbeat(UID, 1390, 0.1)
    assert link.take_actions() == [SendMessage(FAST_ACK)]
    assert (link.state, link.mtu) == (FastState.TRYING, 1376)
    link.set_acknowledged(True, 0.2)
    assert link.state is FastState.UP
    assert link.reason(0.2) == ""


def test_a_known_cause_follows_every_symptom() -> None:
    cause = "a filter comes first"
    assert FastLink(UID, 0.0).reason(0.1, cause=cause).endswith(f"first VXLAN heartbeats; {cause}")
    link = up()
    assert link.reason(1.0, cause=cause) == ""
    silent = LinkStatus(LinkState.SILENT, 1, 1, 0, 1.0, False, False, False)
    assert link.reason(1.0, echoes=silent, cause=cause) == f"VXLAN echoes have stopped; {cause}"
    lossy = silent._replace(state=LinkState.HELD, is_held_for_loss=True)
    assert link.reason(1.0, echoes=lossy, cause=cause) == f"VXLAN loses many packets; {cause}"
    link.timeout(SILENT_S)
    assert link.reason(SILENT_S, cause=cause) == f"VXLAN heartbeats have stopped; {cause}"


def test_a_heartbeat_with_another_uid_is_ignored() -> None:
    link = FastLink(UID, 0.0)
    assert not link.heartbeat(UID ^ 1, 1452, 0.1)
    assert (link.mtu, link.take_actions()) == (0, [])


def test_heartbeats_slow_down_without_a_reply() -> None:
    link = FastLink(UID, 0.0)
    beats = passed(link, SLOW_DOWN_AFTER_S + 3 * SLOW_HEARTBEAT_S)
    fast = [at for at in beats if at < SLOW_DOWN_AFTER_S]
    assert len(fast) == SLOW_DOWN_AFTER_S / FAST_HEARTBEAT_S
    assert len(beats) - len(fast) == 4
    assert link.reason(SLOW_DOWN_AFTER_S) == "no VXLAN heartbeat received"


def test_silence_puts_it_on_hold_and_a_heartbeat_lifts_that() -> None:
    link = up()
    # slow heartbeats fall on the last tick within their interval
    assert passed(link, SILENT_S - 0.1) == [
        FAST_HEARTBEAT_S,
        SLOW_HEARTBEAT_S,
        2 * SLOW_HEARTBEAT_S,
        *(21 + number / 2 for number in range(8)),  # the neighbour is probed
    ]
    assert state_of(link) is FastState.UP
    link.timeout(SILENT_S)
    assert link.take_actions() == [SendMessage(FAST_SILENCE), SendHeartbeat()]
    assert state_of(link) is FastState.ON_HOLD
    assert link.reason(SILENT_S) == "VXLAN heartbeats have stopped"
    link.heartbeat(UID, 1452, 100.0)
    assert state_of(link) is FastState.UP
    assert link.take_actions() == [SendMessage(FAST_ACK)]


def test_a_path_that_is_closed_one_way_is_left_by_both_ends() -> None:
    link = up()
    link.set_acknowledged(False, 30.0)
    assert state_of(link) is FastState.ON_HOLD
    link.heartbeat(UID, 1452, 31.0)
    assert link.reason(31.0) == "the peer receives no VXLAN heartbeats"
    link.set_acknowledged(True, 32.0)
    assert state_of(link) is FastState.UP


def state_of(link: FastLink) -> FastState:
    """Return the current state; a type checker would assume that the attribute is unchanged."""
    return link.state


def test_the_ack_is_repeated_only_if_the_peer_missed_it() -> None:
    link = FastLink(UID, 0.0)
    acks = []
    for number in range(12):
        now = number * FAST_HEARTBEAT_S
        link.heartbeat(UID, 1452, now)
        acks += [now for action in link.take_actions() if action == SendMessage(FAST_ACK)]
    assert acks == [0.0, ACK_AGAIN_S]


def test_a_router_that_was_restarted_is_answered_at_once() -> None:
    link = up()
    passed(link, 2 * SLOW_HEARTBEAT_S)
    found: list[FastAction] = []
    for now in (21.0, 21.0 + FAST_HEARTBEAT_S):
        link.heartbeat(UID, 1452, now)
        found += link.take_actions()
    assert SendHeartbeat() in found


@pytest.mark.parametrize("delay_s", [0.0001, 0.2, 0.45])
def test_two_ends_do_not_answer_each_other_for_ever(delay_s: float) -> None:
    ends = [FastLink(7, 0.0, heard_us=True) for _ in range(2)]
    for end in ends:
        end.heartbeat(7, 1400, 0.0)
    answers = 0
    while answers < 100:
        end = ends[answers % 2]
        end.heartbeat(7, 1400, (answers + 1) * delay_s)
        if SendHeartbeat() not in end.take_actions():
            break
        answers += 1
    assert answers == 2


@pytest.mark.parametrize("answered", [True, False])
def test_a_probe_finds_a_closed_path_within_seconds(answered: bool) -> None:
    link = FastLink(7, 0.0, heard_us=True)
    link.heartbeat(7, 1400, 0.0)
    link.probe(1.0)
    assert link.deadline == 1.5
    if answered:
        link.heartbeat(7, 1400, 1.6)
    link.timeout(4.0)
    assert link.state is (FastState.UP if answered else FastState.ON_HOLD)


def test_weave_net_may_miss_two_heartbeats_since_it_cannot_be_probed() -> None:
    link = FastLink(UID, 0.0, heard_us=True, replies=False)
    link.heartbeat(UID, 1390, 0.0)
    assert len(passed(link, 3 * SLOW_HEARTBEAT_S + 1)) == 4
    assert state_of(link) is FastState.UP
    passed(link, 4 * SLOW_HEARTBEAT_S)
    assert state_of(link) is FastState.ON_HOLD


def test_an_idle_link_has_no_heartbeats_and_its_time_out_is_paused() -> None:
    link = up()
    passed(link, 5.0)
    link.set_idle(True, 5.0)
    assert passed(link, 1000.0) == []
    link.set_idle(False, 1000.0)
    assert passed(link, 1000.0 + SILENT_S - 5.1)[0] <= 1000.0 + SLOW_HEARTBEAT_S
    assert state_of(link) is FastState.UP
    passed(link, 1000.0 + SILENT_S - 5.0)
    assert state_of(link) is FastState.ON_HOLD


def test_a_probe_of_an_idle_link_times_out() -> None:
    link = up()
    link.set_idle(True, 1.0)
    link.probe(2.0)
    link.set_idle(True, 2.0)
    passed(link, 5.0)
    assert state_of(link) is FastState.ON_HOLD


def test_an_idle_link_with_a_closed_port_has_few_heartbeats_and_still_replies() -> None:
    link = FastLink(UID, 0.0)
    link.set_idle(True, 0.0)
    passed(link, SLOW_DOWN_AFTER_S)
    now = SLOW_DOWN_AFTER_S + 5.5 * IDLE_HEARTBEAT_S
    assert len(passed(link, now)) == 5
    link.heartbeat(UID, 1452, now)
    assert link.take_actions() == [SendMessage(FAST_ACK), SendHeartbeat()]
    link.heartbeat(UID, 1452, now + 1.5)
    assert link.take_actions() == []
