"""The order in which Weave Net's leftovers go, on the real kernel."""

from __future__ import annotations

from functools import partial

import anyio
import pytest

from tests import weave_host
from tests.host.netns_host import in_netns, sh
from tests.waiting import until
from weftnet.base.errors import NftError
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.ruleset import HostRules
from weftnet.migration.leftovers import clean_up


@in_netns
async def test_ipsec_waits_for_the_router_and_masquerade_for_the_nodes_own() -> None:
    weave_host.add_rules(weave_host.HOST)
    weave_host.add_ipsec()
    router_ready = anyio.Event()
    refused = Firewall(HostRules(docker_bridge="far too long for an interface"))
    with pytest.raises(NftError):
        await refused.reconcile()
    assert refused.problem
    async with anyio.create_task_group() as tasks:
        run = partial(clean_up, "weave", router_ready, [refused.applied.wait], filters=True)
        tasks.start_soon(run)
        await anyio.sleep(0.5)
        assert "WEAVE-IPSEC-OUT-MARK" in sh("iptables-save")
        router_ready.set()
        await until(lambda: sh("ip xfrm policy") == "", "the policy goes")
        await anyio.sleep(0.5)
        assert "0x20000" not in sh("iptables-save")
        assert "MASQUERADE" in sh("iptables-save")
        await refused.apply(HostRules())
    assert "WEAVE" not in sh("iptables-save")
