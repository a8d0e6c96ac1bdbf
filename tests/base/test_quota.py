"""Tests of the quota that divides a limited resource among its users."""

from weftnet.base.quota import Quota


def grab(quota, client):
    count = 0
    while quota.take(client):
        count += 1
    return count


def test_a_greedy_client_gets_half_of_what_is_free():
    quota = Quota(256)
    assert [grab(quota, client) for client in "abc"] == [128, 64, 32]


def test_successive_greedy_clients_leave_units_for_a_newcomer():
    quota = Quota(110)
    while all([quota.take(f"greedy{number}") for number in range(10)]):  # noqa: C419
        pass
    assert grab(quota, "newcomer") == 5


def test_released_units_are_free_again_and_the_total_holds():
    quota = Quota(4)
    assert not quota.take("a", 5)
    assert quota.take("a", 4)
    assert not quota.take("b")
    quota.release("a", 4)
    assert grab(quota, "b") == 2
