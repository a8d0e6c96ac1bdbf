"""Tests that cached connections to a Service close and time out as usual.

Conntrack misses most packets of a cached connection.

The hosts have kube-proxy's rule that drops INVALID packets.
"""

from __future__ import annotations

import socket

import pytest

from tests.netns.flow_cache.changes import Sysctl
from tests.netns.flow_cache.endings import check_endings
from tests.netns.flow_cache.flows import Plan, abort
from tests.netns.flow_cache.network import (
    HOSTS,
    LOCAL_TCP,
    LOCAL_UDP,
    MASQUERADED_TCP,
    PLANS,
    SERVICE_TCP,
    TCP6_OVER_6,
    FlowLab,
)
from tests.netns.flow_cache.pair import NetworkPair, find_broken
from tests.netns.flow_cache.streams import drain, receive, transfer_cached
from tests.netns.support import netns
from tests.waiting import until
from weftnet.base.ip import Family

pytestmark = [*netns(), pytest.mark.alone]

_SETTINGS = "net/netfilter/nf_conntrack_"
_SHORT_S = 2
_TIMEOUTS = ("tcp_timeout_established", "tcp_timeout_unacknowledged", "udp_timeout_stream")
#: The kernel's default for a connection with unacknowledged data.
_UNACKNOWLEDGED_S = 300


def _count_invalid(network: FlowLab) -> list[str]:
    commands = [f"{family.nft}tables-legacy-save -c -t filter" for family in Family]
    listed = (network.run(host, command) for host in network.hosts for command in commands)
    return [line for text in listed for line in text.splitlines() if "INVALID" in line]


def _find_entries(network: FlowLab, plan: Plan) -> list[str]:
    return [network.find_conntrack(HOSTS[pod], plan) for pod in (plan.client, plan.server)]


def _read_timeouts(network: FlowLab, plan: Plan) -> list[int]:
    return [int(entry.split()[4]) for entry in _find_entries(network, plan)]


@pytest.mark.daily
async def test_streams_outlast_the_timeouts_and_close(pair: NetworkPair) -> None:
    network = pair.cached
    values = {_SETTINGS + name: _SHORT_S for name in _TIMEOUTS} | {f"{_SETTINGS}tcp_loose": 0}
    with pair.changed(*(Sysctl(host, values) for host in network.hosts)):
        invalid = _count_invalid(network)
        pair.run(_SHORT_S + 0.5)
        assert not find_broken(pair.compare())
        for plan in (SERVICE_TCP, MASQUERADED_TCP, TCP6_OVER_6):
            assert max(_read_timeouts(network, plan)) <= _SHORT_S
            transfer_cached(network, plan, 50_000_000)
            ends = network.flows[plan].ends
            for closing, other in (ends, ends[::-1]):
                closing.shutdown(socket.SHUT_WR)
                assert receive(other) == b""
            for entry in _find_entries(network, plan):
                assert " TIME_WAIT " in entry
        assert _count_invalid(network) == invalid
    pair.reopen(PLANS)


@pytest.mark.daily
async def test_a_reset_arrives_after_half_of_all_sequence_numbers(pair: NetworkPair) -> None:
    pair.warm_up()
    client, server = pair.cached.flows[SERVICE_TCP].ends
    transfer_cached(pair.cached, SERVICE_TCP, 2**31 + 200_000_000)
    abort(client)
    with pytest.raises(ConnectionResetError):
        receive(server)
    pair.reopen([SERVICE_TCP])


async def test_an_idle_connection_keeps_its_long_timeout(pair: NetworkPair) -> None:
    network = pair.cached
    pair.warm_up()
    drain(network.flows[SERVICE_TCP].ends)
    for _ in range(100):  # until conntrack has seen data, and has missed its acknowledgement
        transfer_cached(network, SERVICE_TCP, 50_000_000)
        if min(_read_timeouts(network, SERVICE_TCP)) <= _UNACKNOWLEDGED_S:
            break
    else:
        pytest.fail("conntrack has never shortened the timeout")
    await until(
        lambda: min(_read_timeouts(network, SERVICE_TCP)) > _UNACKNOWLEDGED_S, "a long timeout"
    )


@pytest.mark.daily
async def test_each_ending_leaves_the_same_entry(pair: NetworkPair) -> None:
    pair.warm_up()
    check_endings(pair.networks, (LOCAL_TCP, SERVICE_TCP, TCP6_OVER_6), patience_s=15)


async def test_accounting_counts_each_packet(pair: NetworkPair) -> None:
    try:
        with pair.changed(Sysctl("h1", {f"{_SETTINGS}acct": 1})):
            pair.reopen([LOCAL_UDP])
            pair.compare()
            cached, plain = (each.find_conntrack("h1", LOCAL_UDP) for each in pair.networks)
            cache = (await pair.cached.hosts["h1"].report())["FlowCache"]
    finally:
        pair.reopen([LOCAL_UDP])  # a connection with counters is never cached
    assert " packets=" in cached
    assert cached.split()[5:] == plain.split()[5:]
    assert "nf_conntrack_acct" in cache["Reason"]
