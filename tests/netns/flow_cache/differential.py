"""The differential test: a random change must have the same effect with and without the cache.

A round begins when all flows are cached. It adds and removes rules that rewrite headers, and may
make a change that stops flows. A second later, the two networks are compared, and the change that
stops flows is undone. ``WEFT_FLOW_ROUNDS`` sets the number of rounds, and ``WEFT_FLOW_SEED``
chooses other changes.
"""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Callable
from typing import Final

from tests.netns.flow_cache.changes import (
    Change,
    Flush,
    Policy,
    congestion,
    hop_limit,
    iptables,
    nft,
    traffic_class,
)
from tests.netns.flow_cache.flows import VXLAN_PORT, Plan
from tests.netns.flow_cache.network import HOSTS, Outcome
from tests.netns.flow_cache.pair import NetworkPair, find_broken
from weftnet.base.ip import Family

SEED: Final = int(os.environ.get("WEFT_FLOW_SEED", "1"))
_HOOKS: Final = ("prerouting", "forward", "postrouting")
_REWRITES_MAX: Final = 6
_TARGETS: Final = {
    ("dscp", Family.IPV4): "DSCP --set-dscp",
    ("dscp", Family.IPV6): "DSCP --set-dscp",
    ("ttl", Family.IPV4): "TTL --ttl-set",
    ("ttl", Family.IPV6): "HL --hl-set",
}


class _Chooser:
    """Random changes. Debian's user-mode Linux has no nftables for IP, so not ``has_inet``."""

    def __init__(self, plans: list[Plan], *, is_cluster: bool, has_inet: bool) -> None:
        self._plans = plans
        self._udp = [plan for plan in plans if plan.protocol == "udp"]
        self.random = random.Random(SEED)
        self._families = ["bridge", "inet"] if has_inet else ["bridge"]
        # in turns, so that a few rounds have every kind
        kinds: list[Callable[[], list[Change]]] = [self._drop, self._reject, self._flush]
        kinds += [self._drop_by_mark, self._move_endpoint, list]
        kinds += [self._policy] if is_cluster else []
        self.random.shuffle(kinds)
        self._kinds = itertools.cycle(kinds)

    def choose_obstacle(self) -> list[Change]:
        """Return changes that may stop flows."""
        return next(self._kinds)()

    def choose_rewrite(self) -> Change:
        """Return a change of headers."""
        choice, number = self.random.choice, self.random.randrange(2, 64)
        plan, host = self._choose_flow()
        nft_match, match = self._choose_match(plan)
        ip, underlay = (
            plan.family.nft,
            Family.IPV6 if "e" in (plan.client, plan.server) else Family.IPV4,
        )
        field = choice(("dscp", "ttl"))
        nft_field = field
        if plan.family is Family.IPV6:
            nft_field = choice(("dscp", "hoplimit", "flowlabel"))
        action, outer_action = (
            f"-j {_TARGETS[field, each]} {number}" for each in (plan.family, underlay)
        )
        family, hook, outer = choice(self._families), choice(_HOOKS), f"dport {VXLAN_PORT}"
        changes = [
            nft(host, family, hook, f"{nft_match} {ip} {nft_field} set {number}"),
            iptables(host, "mangle", f"{hook.upper()} {match} {action}", plan.family),
            iptables(host, "mangle", f"POSTROUTING -p udp --{outer} {outer_action}", underlay),
            congestion(underlay),
            traffic_class(plan, choice((0, 1)), number << 2 | choice((0, 1, 2))),
            hop_limit(plan, choice((0, 1)), number),
        ]
        return self.random.choices(changes, weights=(4, 3, 2, 1, 2, 1))[0]

    def _choose_flow(self) -> tuple[Plan, str]:
        plan = self.random.choice(self._plans)
        return plan, HOSTS[self.random.choice((plan.client, plan.server))]

    def _choose_match(self, plan: Plan) -> tuple[str, str]:
        """Return a match of the flow, and perhaps of others, for nftables and for iptables."""
        pod = plan.address(self.random.choice((plan.client, plan.server)))
        ip, protocol = plan.family.nft, plan.protocol
        return self.random.choice(
            [
                (f"{protocol} dport {plan.port}", f"-p {protocol} --dport {plan.port}"),
                (f"{protocol} sport {plan.port}", f"-p {protocol} --sport {plan.port}"),
                (f"{ip} saddr {pod} meta l4proto {protocol}", f"-p {protocol} -s {pod}"),
                (f"{ip} daddr {pod} meta l4proto {protocol}", f"-p {protocol} -d {pod}"),
            ]
        )

    def _drop(self) -> list[Change]:
        plan, host = self._choose_flow()
        nft_match, match = self._choose_match(plan)
        established = "-m conntrack --ctstate ESTABLISHED"
        family, hook = self.random.choice(self._families), self.random.choice(_HOOKS)
        other, other_host = self._choose_flow()
        return [
            nft(other_host, family, hook, f"{self._choose_match(other)[0]} drop"),
            self.random.choice(
                [
                    nft(host, "bridge", hook, f"{nft_match} drop"),
                    iptables(host, "raw", f"PREROUTING {match} -j DROP", plan.family),
                    iptables(host, "filter", f"FORWARD {match} {established} -j DROP", plan.family),
                ]
            ),
        ]

    def _reject(self) -> list[Change]:
        plan, host = self._choose_flow()
        nft_match, match = self._choose_match(plan)
        resets = plan.protocol == "tcp" and self.random.random() < 0.5
        if self.random.choice(self._families) == "inet":
            how = "with tcp reset" if resets else ""
            return [nft(host, "inet", "forward", f"{nft_match} reject {how}")]
        how = "--reject-with tcp-reset" if resets else ""
        return [iptables(host, "filter", f"FORWARD {match} -j REJECT {how}", plan.family)]

    def _drop_by_mark(self) -> list[Change]:
        plan, host = self._choose_flow()
        mark = f"FORWARD {self._choose_match(plan)[1]} -j CONNMARK --set-mark 7"
        drop = "FORWARD -m connmark --mark 7 -j DROP"
        return [
            iptables(host, "mangle", mark, plan.family),
            iptables(host, "filter", drop, plan.family),
        ]

    def _flush(self) -> list[Change]:
        return [Flush(self._choose_flow()[1])]

    def _move_endpoint(self) -> list[Change]:
        """Give a Service another endpoint, and delete conntrack's entries as kube-proxy does."""
        plan = self.random.choice([plan for plan in self._udp if plan.service])
        pod = self.random.choice([pod for pod in "abcd" if pod not in (plan.client, plan.server)])
        rule = f"PREROUTING -p udp --dport {plan.service_port} -j DNAT --to {plan.endpoint(pod)}"
        return [iptables(HOSTS[plan.client], "nat", rule, plan.family), Flush(HOSTS[plan.client])]

    def _policy(self) -> list[Change]:
        plan = self.random.choice(self._udp)
        also = self.random.choice([each for each in self._plans if each.server == plan.server])
        return [Policy(plan, also, is_egress=self.random.random() < 0.5)]


def _compare(pair: NetworkPair, rewrites: list[Change], obstacles: list[Change]) -> Outcome:
    """Make the changes, compare the networks, and undo the obstacles."""
    pair.apply(rewrites + obstacles)
    try:
        return pair.compare(flushed=[each.host for each in obstacles if isinstance(each, Flush)])
    finally:
        pair.undo(obstacles)


def run_rounds(pair: NetworkPair, rounds: int, *, has_inet: bool = True) -> str:
    """Run ``rounds``, or as many as the environment says; return a summary."""
    rounds = int(os.environ.get("WEFT_FLOW_ROUNDS", rounds))
    is_cluster = pair.cached.api is not None
    chooser = _Chooser(list(pair.cached.flows), is_cluster=is_cluster, has_inet=has_inet)
    rewrites: list[Change] = []
    stopped, headers = 0, set()
    try:
        for number in range(rounds):
            fresh = [chooser.choose_rewrite() for _ in range(3)]
            obstacles = chooser.choose_obstacle()
            pair.warm_up()
            while len(rewrites) + len(fresh) > _REWRITES_MAX:
                pair.undo([rewrites.pop(chooser.random.randrange(len(rewrites)))])
            rewrites += fresh
            try:
                outcome = _compare(pair, fresh, obstacles)
            except AssertionError as err:
                changes = "\n".join(map(str, rewrites + obstacles))
                raise AssertionError(f"seed {SEED}, round {number}:\n{changes}\n{err}") from None
            stopped += len(find_broken(outcome))
            headers |= {each for arrivals in outcome.values() for each in arrivals.headers}
    finally:
        pair.undo(rewrites)
        pair.reopen(pair.cached.flows)
    assert stopped, "no change has stopped a flow"
    assert any(" dscp 0 " not in each for each in headers), "no change has rewritten a header"
    return f"seed {SEED}: {rounds} rounds, {stopped} flows stopped, {len(headers)} kinds of headers"
