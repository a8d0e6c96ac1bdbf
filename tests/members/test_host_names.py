"""Tests of which member a name selects when hosts change their nicknames.

The nodes are real, but have no routers.
"""

from __future__ import annotations

import pytest

from tests.members.test_service import MemberWithoutRouter, network
from tests.sim.mesh.net import name_of
from tests.waiting import until
from weftnet.base.errors import ConfigError
from weftnet.contract.members import MemberRole
from weftnet.contract.warnings import WarningCode
from weftnet.members import commands, service

pytestmark = [pytest.mark.anyio, pytest.mark.fake_clock]


@pytest.fixture(autouse=True)
def _no_waits(monkeypatch):
    monkeypatch.setattr(commands, "_BOOTED_S", 0.0)
    monkeypatch.setattr(service, "CONFIRM_S", 0.2)


def row(admin, host):
    (found,) = (one for one in admin.service.view().members if one.name == str(host.newcomer.name))
    return found


def revoked(admin):
    return {int(name) & 0xFF for name in admin.service.roster.revoked}


def replacements(admin):
    return [one.text for one in admin.service.warnings() if one.code is WarningCode.MEMBER_REPLACED]


async def stop(admin, host):
    await host.stop()
    await until(lambda: not row(admin, host).reachable)


async def rename(tasks, admin, host, nick):
    await stop(admin, host)
    host.newcomer = host.newcomer._replace(nick=nick)
    await host.start(tasks, admin)
    await until(lambda: row(admin, host).reachable and row(admin, host).current_nick == nick)


async def join(tasks, admin, directory, number, nick):
    host = MemberWithoutRouter(directory, number)
    host.newcomer = host.newcomer._replace(nick=nick)
    await (await host.start(tasks)).do.join(await admin.invite())
    await until(lambda: row(admin, host).reachable)
    return host


async def test_a_nickname_that_has_passed_to_another_host_is_ambiguous(tmp_path):
    async with network(tmp_path, 3) as (tasks, (admin, old, heir)):
        await rename(tasks, admin, old, "old")
        await rename(tasks, admin, heir, "host2")
        assert (row(admin, old).label, row(admin, old).nick_name) == (
            "old (joined as host2)",
            "host2",
        )
        for command in (
            admin.do.revoke(["host2"]),
            admin.do.revoke(["host2"], gone=True),
            admin.do.add_admin("", "host2"),
        ):
            with pytest.raises(ConfigError, match='"host2" is ambiguous') as raised:
                await command
            for host in (old, heir):
                assert f"{row(admin, host).key[:20]} for {host.newcomer.name}" in str(raised.value)

        await admin.do.add_admin("", "old")
        with pytest.raises(ConfigError, match="ambiguous"):  # although only one of them is an admin
            await admin.do.remove_admin("", "host2", None, revoke=True)
        assert not revoked(admin)


async def test_a_host_that_is_down_keeps_its_last_nickname_across_a_restart(tmp_path):
    async with network(tmp_path, 2) as (tasks, (admin, old)):
        await rename(tasks, admin, old, "old")
        await stop(admin, old)
        await until(lambda: b'"old"' in admin.files.members.read_bytes())
        await admin.stop()
        await admin.start(tasks)
        assert admin.service.nickname_of(name_of(2)) == row(admin, old).current_nick == "old"
        await join(tasks, admin, tmp_path, 3, "host2")
        assert not replacements(admin)
        with pytest.raises(ConfigError, match="ambiguous"):
            await admin.do.revoke(["host2"], gone=True)
        assert (await admin.do.revoke(["old"], gone=True)).hosts == (f"{name_of(2)}(old)",)
        assert row(admin, old).label == "old (joined as host2)"

        await join(tasks, admin, tmp_path, 4, "old")
        assert (await admin.do.revoke(["old"], gone=True)).unchanged == (f"{name_of(2)}(old)",)
        assert revoked(admin) == {2}


async def test_a_lie_redirects_no_revocation(tmp_path):
    async with network(tmp_path, 4) as (tasks, (admin, victim, liar, other)):
        await stop(admin, victim)
        await rename(tasks, admin, liar, "host2")
        assert "(host2, joined as host3) has its nickname" in replacements(admin)[0]
        with pytest.raises(ConfigError, match="ambiguous"):
            await admin.do.revoke(["host2"], gone=True)
        for claimed in (str(name_of(2)), row(admin, victim).key[:20]):
            await rename(tasks, admin, liar, claimed)
            await admin.do.revoke([claimed])
            assert revoked(admin) == {2}

        await rename(tasks, admin, liar, "host4")
        await admin.do.revoke(["host3"])
        assert revoked(admin) == {2, 3}
        with pytest.raises(ConfigError, match="ambiguous"):  # and not done before
            await admin.do.revoke(["host4"], gone=True)
        await admin.do.revoke(["host4"])
        assert row(admin, other).role is MemberRole.REVOKED


async def test_a_lie_keeps_no_host_of_a_removed_admin(tmp_path):
    async with network(tmp_path, 3) as (tasks, (admin, stolen, _)):
        await admin.do.add_admin("", "host2")
        liar = await join(tasks, stolen, tmp_path, 4, "host4")
        await until(lambda: 4 in admin.roles())
        for claimed, refusal in (("host3", "ambiguous"), (str(name_of(3)), "no host that")):
            await rename(tasks, admin, liar, claimed)
            with pytest.raises(ConfigError, match=refusal):
                await admin.do.remove_admin("", "host2", [claimed], revoke=True)


async def test_a_gone_host_is_never_its_replacement(tmp_path):
    async with network(tmp_path, 2) as (tasks, (admin, first_host)):
        old = first_host
        for number in (3, 4):
            new = await join(tasks, admin, tmp_path, number, "host2")
            with pytest.raises(ConfigError, match="ambiguous"):
                await admin.do.revoke(["host2"], gone=True)
            await stop(admin, old)
            shown = (f"{old.newcomer.name}(host2)",)
            first = await admin.do.revoke(["host2"], gone=True)
            await admin.invite()
            again = await admin.do.revoke(["host2"], gone=True)
            assert (first.hosts, first.unchanged, again.unchanged) == (shown, (), shown)
            assert admin.service.view().tokens == 1
            old = new

        await stop(admin, old)
        with pytest.raises(ConfigError, match="ambiguous"):
            await admin.do.revoke(["host2"], gone=True)
        assert revoked(admin) == {2, 3}


async def test_a_gone_admin_is_never_its_replacement(tmp_path):
    async with network(tmp_path, 2) as (tasks, (admin, old)):
        with pytest.raises(ConfigError, match="is reachable"):
            await admin.do.revoke(["host2"], gone=True)
        await admin.do.add_admin("", "host2")
        with pytest.raises(ConfigError, match="is reachable"):
            await admin.do.remove_admin("", "host2", None, revoke=True, gone=True)
        await stop(admin, old)
        new = await join(tasks, admin, tmp_path, 3, "host2")
        await admin.do.add_admin("", str(name_of(3)))
        for unchanged in ((), (f"{name_of(2)}(host2)",)):
            outcome = await admin.do.remove_admin("", "host2", None, revoke=True, gone=True)
            assert outcome.unchanged == unchanged
        assert (revoked(admin), row(admin, new).role) == ({2}, MemberRole.ADMIN)
