"""Tests of the commands for members, on nodes that have real sockets and files but no routers."""

from __future__ import annotations

import logging
import math
import random
import socket
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest

from tests.sim.mesh.net import name_of
from tests.waiting import until
from weftnet.base.errors import ConfigError, StartRefusedError, WriteError
from weftnet.contract.members import MemberRole
from weftnet.contract.warnings import WarningCode
from weftnet.members import commands, join_client, roster, service, status, storage
from weftnet.members.commands import MemberCommands
from weftnet.members.joining import Newcomer
from weftnet.members.records import Admit
from weftnet.members.service import MemberService, Node, open_list
from weftnet.members.tokens import Token
from weftnet.mesh.newcomers import never_recursive
from weftnet.mesh.node import MeshNode
from weftnet.mesh.options import MeshOptions
from weftnet.state.key_files import KeyFiles

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def _booted_long_ago(monkeypatch):
    monkeypatch.setattr(commands, "_BOOTED_S", 0.0)


class MemberWithoutRouter:
    def __init__(self, directory: Path, number: int, **options):
        self.number, self.options, self.port = number, options, 0
        self.files = KeyFiles(f"{directory}/{number}-")
        self.newcomer = Newcomer(name_of(number), f"host{number}")
        self.settings, self.refuses = {"--dns-domain": f"of{number}"}, False
        self.offered, self.inviter = [], None
        self.router_runs = anyio.Event()
        self.router_runs.set()

    async def start(self, tasks, *peers):
        stored = await anyio.to_thread.run_sync(open_list, self.files, self.newcomer.name)
        options = MeshOptions(
            *self.newcomer[:2],
            random.getrandbits(63) + 1,
            port=self.port,
            discovery=False,
            **self.options,
        )
        mesh = self.mesh = MeshNode(
            options, is_recursive=never_recursive, host="127.0.0.1", handler=self._handle
        )
        enforcing = mesh.set_roster, lambda: self.router_runs.wait()
        node = Node(mesh, *enforcing, tuple, self, self._addresses, self.settings, self._check)
        self.service = None
        mesh.describe()
        self.service = MemberService(node, self.files, stored)
        self.do = MemberCommands(self.service)
        self._scope, self._stopped = anyio.CancelScope(), anyio.Event()
        await tasks.start(self._run)
        self.port = mesh.port
        await self.connect(*peers)
        return self

    def _handle(self, event):
        if self.service is not None:
            self.service.handle_mesh_event(event)

    async def _run(self, *, task_status):
        with self._scope:
            async with anyio.create_task_group() as tasks:
                await tasks.start(self.mesh.run)
                tasks.start_soon(self.service.run)
                task_status.started()
        self._stopped.set()

    async def stop(self):
        self._scope.cancel()
        await self._stopped.wait()

    async def set_inviter(self, peer):
        self.inviter = peer
        await self.mesh.connect(filter(None, [peer]))

    def set_former(self, former):
        pass

    async def _addresses(self):
        return ["127.0.0.1"]

    def _check(self, settings):
        self.offered.append(settings)
        if self.refuses:
            raise ConfigError("other settings")

    async def connect(self, *peers):
        await self.mesh.connect([each.address for each in peers])
        for each in peers:
            await until(lambda: self.mesh.neighbour_address(each.mesh.options.name))  # noqa: B023

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    async def invite(self, uses=1, address=""):
        return (await self.do.invite(uses, 900, [address or self.address])).token

    def roles(self):
        return {int(one.nick_name[4:]): one.role for one in reversed(self.service.view().members)}

    def root_key(self):
        (path,) = self.files.roots()
        return path.read_text()


@asynccontextmanager
async def network(directory, count, **options):
    """Start an admin and its members, all connected to each other."""
    async with anyio.create_task_group() as tasks:
        hosts = [
            await MemberWithoutRouter(directory, n + 1, **options).start(tasks)
            for n in range(count)
        ]
        for at, host in enumerate(hosts[1:], 1):
            if not options:
                await host.do.join(await hosts[0].invite())
            await host.connect(*hosts[:at])
        await until(lambda: all(len(each.mesh.peer_infos()) == count - 1 for each in hosts))
        if not options and count > 1:
            await until(lambda: all(len(each.roles()) == count for each in hosts))
        yield tasks, hosts
        tasks.cancel_scope.cancel()


@pytest.mark.fake_clock
async def test_a_revocation_is_confirmed_once_it_is_applied_whatever_the_disk(
    tmp_path, monkeypatch
):
    async with network(tmp_path, 4) as (_, (admin, slow, full, lost)):
        monkeypatch.setattr(service, "CONFIRM_S", 1.0)
        slow.router_runs = anyio.Event()
        blocked = full.files.members.with_name(f".{full.files.members.name}.new")
        blocked.mkdir()
        outcome = await admin.do.revoke(["host4"])
        assert f"{name_of(2)}(host2)" in outcome.unconfirmed
        await until(lambda: not lost.mesh.connections(), "all have closed their connections")
        assert [each.code for each in full.service.warnings()] == [WarningCode.STATE_NOT_WRITABLE]

        monkeypatch.setattr(service, "CONFIRM_S", 60.0)
        slow.router_runs.set()
        assert (await admin.do.revoke([str(name_of(4))])).unconfirmed == ()
        blocked.rmdir()
        await until(lambda: not full.service.warnings(), "the list is stored")
        assert storage.load(full.files).members.revoked_names == {name_of(4)}


async def test_an_admission_that_cannot_be_stored_is_not_made(tmp_path):
    async with network(tmp_path, 1) as (tasks, (admin,)):
        token, newcomer = await admin.invite(), await MemberWithoutRouter(tmp_path, 2).start(tasks)
        blocked = admin.files.members.with_name(f".{admin.files.members.name}.new")
        blocked.mkdir()
        with pytest.raises(WriteError, match="cannot write"):  # which the API turns into 503
            await admin.invite()
        with pytest.raises(ConfigError, match="the inviter cannot store the admission"):
            await newcomer.do.join(token)
        assert admin.roles() == {1: MemberRole.ADMIN}
        blocked.rmdir()
        await admin.stop()
        await admin.start(tasks)
        await newcomer.do.join(token)
        await admin.stop()
        await admin.start(tasks)
        with pytest.raises(ConfigError, match="the token is used"):
            await (await MemberWithoutRouter(tmp_path, 3).start(tasks)).do.join(token)


async def test_of_hosts_that_race_for_a_token_only_its_uses_join(tmp_path):
    async with network(tmp_path, 1) as (tasks, (admin,)):
        token, refused = await admin.invite(uses=2), []

        async def join(host):
            try:
                await host.do.join(token)
            except ConfigError as err:
                refused.append(str(err))

        hosts = [await MemberWithoutRouter(tmp_path, number).start(tasks) for number in range(2, 7)]
        async with anyio.create_task_group() as joins:
            for host in hosts:
                joins.start_soon(join, host)
        assert (len(admin.roles()), len(refused)) == (3, 3)


@pytest.fixture
def closed_address():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


async def test_a_member_dials_nobody_for_a_token_of_its_network(tmp_path, monkeypatch):
    async with network(tmp_path, 1) as (tasks, (admin,)):
        used, unused = await admin.invite(), await admin.invite()
        member = await MemberWithoutRouter(tmp_path, 2).start(tasks)
        assert (await member.do.join(used)).applied
        await member.stop()
        await member.start(tasks)
        monkeypatch.delattr(join_client.JoinClient, "run")
        for host in (member, admin):
            for token in (used, unused):
                assert not (await host.do.join(token)).applied


async def test_a_host_that_refuses_the_settings_spends_no_token(tmp_path):
    async with network(tmp_path, 1) as (tasks, (admin,)):
        token, host = await admin.invite(), await MemberWithoutRouter(tmp_path, 2).start(tasks)
        host.refuses = True
        with pytest.raises(ConfigError, match="other settings"):
            await host.do.join(token)
        assert (host.offered, host.files.has_list) == ([admin.settings], False)
        host.refuses = False
        assert (await host.do.join(token)).applied


@pytest.mark.slow
async def test_a_join_waits_for_an_inviter_that_restarts(tmp_path, monkeypatch):
    async with network(tmp_path, 1) as (tasks, (admin,)):
        token, host = await admin.invite(), await MemberWithoutRouter(tmp_path, 2).start(tasks)
        await admin.stop()
        with monkeypatch.context() as patched:
            patched.setattr(join_client, "PATIENCE_S", 0.3)
            with pytest.raises(ConfigError, match=f"unreachable .{admin.address}: connection ref"):
                await host.do.join(token)
        tasks.start_soon(host.do.join, token)
        await anyio.sleep(0.3)
        await admin.start(tasks)
        await until(lambda: host.mesh.is_member)


async def test_a_name_stays_a_name(tmp_path):
    async with network(tmp_path, 1) as (tasks, (admin,)):
        host, name = await MemberWithoutRouter(tmp_path, 2).start(tasks), f"localhost:{admin.port}"
        token = await admin.invite(address=name)
        assert Token.parse(token).names == (name,)
        await host.do.join(token)
        assert host.inviter == name


@pytest.mark.slow
@pytest.mark.parametrize("way", ["dials a member", "is dialled by a member", "by the inviter"])
async def test_a_host_that_cannot_dial_its_inviter_joins(tmp_path, closed_address, way):
    async with network(tmp_path, 2) as (tasks, (admin, member)):
        token = await admin.invite(address=closed_address)
        host = await MemberWithoutRouter(tmp_path, 3).start(tasks)
        if way != "dials a member":
            await (admin if way == "by the inviter" else member).mesh.connect([host.address])
        await host.do.join(token, [member.address] if way == "dials a member" else [])
        assert host.inviter == (member.address if way == "dials a member" else "")
        assert host.offered == [admin.settings]
        await until(lambda: len(host.roles()) == 3 and host.mesh.connections())


@pytest.mark.slow
async def test_a_peer_of_an_open_network_joins_over_its_connection(tmp_path, closed_address):
    async with network(tmp_path, 2, password=None) as (_, (admin, peer)):
        assert (await peer.do.join(await admin.invite(address=closed_address))).applied
        await until(lambda: admin.roles() == {1: MemberRole.ADMIN, 2: MemberRole.MEMBER})


async def test_a_host_leaves_no_network_for_a_strangers_token(tmp_path):
    async with network(tmp_path, 2) as (tasks, (admin, member)):
        stranger = await MemberWithoutRouter(tmp_path, 3).start(tasks)
        token = await stranger.invite()
        for host, other in ((admin, 2), (member, 1)):
            with pytest.raises(ConfigError, match=rf"would leave \S+\(host{other}\);"):
                await host.do.join(token)
        assert (await stranger.do.join(await admin.invite())).applied


async def test_a_host_that_was_revoked_while_it_was_down_joins_by_a_new_token(tmp_path):
    async with network(tmp_path, 2) as (tasks, (admin, member)):
        await member.stop()
        old_key = member.files.key.read_bytes()
        await admin.do.revoke(["host2"])
        await member.start(tasks)
        assert member.mesh.is_member
        assert (await member.do.join(await admin.invite())).applied
        assert member.files.key.read_bytes() != old_key
        await until(lambda: admin.mesh.connections())


async def test_tokens_are_listed_cancelled_singly_and_their_refusals_logged(tmp_path, caplog):
    async with network(tmp_path, 1) as (tasks, (admin,)):
        first, second, third = [await admin.invite() for _ in range(3)]
        ids = [each.id for each in await admin.do.tokens()]
        assert await admin.do.cancel_tokens([ids[0].upper(), second]) == 2
        assert await admin.do.cancel_tokens([ids[0]]) == 0
        with pytest.raises(ConfigError, match="no such token"):
            await admin.do.cancel_tokens(["0" * 12])
        host = await MemberWithoutRouter(tmp_path, 2).start(tasks)
        with caplog.at_level(logging.WARNING), pytest.raises(ConfigError, match="was cancelled"):
            await host.do.join(first)
        (fields,) = (one.weft_fields for one in caplog.records if one.msg == "token refused")
        assert (fields["token"], fields["addr"][:10]) == (ids[0], "127.0.0.1:")
        assert "cancelled" in fields["reason"]
        await host.do.join(third)
        assert [each.state for each in await admin.do.tokens()] == [*["cancelled"] * 2, "used"]


@pytest.mark.fake_clock
async def test_a_host_that_leaves_is_not_waited_for_and_ends_no_token(tmp_path):
    async with network(tmp_path, 3) as (_, (admin, leaving, last)):
        await admin.invite()
        assert await leaving.do.leave()
        await until(
            lambda: admin.roles() == last.roles() == {1: MemberRole.ADMIN, 3: MemberRole.MEMBER}
        )
        assert admin.service.view().tokens == 1
        assert (await admin.do.unlock("", no_password=True)).unconfirmed == ()
        assert await admin.do.leave()
        await until(lambda: last.roles() == {3: MemberRole.MEMBER})
        with pytest.raises(ConfigError, match=r"all admins have left.*--root-key.*new-root"):
            await last.invite()


@pytest.mark.fake_clock
async def test_a_reinstalled_first_host_founds_no_second_network_by_itself(tmp_path):
    async with network(tmp_path, 2) as (tasks, (admin, member)):
        root = admin.root_key()
        await admin.stop()
        again = MemberWithoutRouter(tmp_path, 3)
        again.newcomer, again.port = again.newcomer._replace(nick="host1"), admin.port
        await again.start(tasks)
        await until(again.service.warnings)
        for command in (again.invite(), again.do.add_admin(root, "")):
            with pytest.raises(ConfigError, match=r"admin add --root-key FILE' on any member"):
                await command
        with pytest.raises(ConfigError, match=r"does not reach; if that is lost.*new-root"):
            await member.invite()
        await member.do.add_admin(root, "")
        await again.do.join(await member.invite())
        await until(member.service.warnings)
        (replaced,) = member.service.warnings()
        assert replaced.code is WarningCode.MEMBER_REPLACED
        old_key = admin.service.view().key[:20]
        assert f"'weft admin remove --revoke {old_key} --gone'" in replaced.remedy


@pytest.mark.fake_clock
async def test_the_root_key_replaces_a_lost_admin_on_any_member(tmp_path, monkeypatch):
    async with network(tmp_path, 4) as (_, (admin, member, kept, dropped)):
        root = admin.root_key().replace("\n", "\r\n")
        await admin.stop()
        monkeypatch.setattr(service, "CONFIRM_S", 0.2)
        for command in (member.invite(), member.do.revoke(["host3"])):
            with pytest.raises(ConfigError, match="this host is not an admin"):
                await command
        with pytest.raises(ConfigError, match="the root key is not on this host"):
            await member.do.add_admin("", "")
        with pytest.raises(ConfigError, match="this is no root key"):
            await member.do.add_admin(root[:60], "")
        with pytest.raises(ConfigError, match="but the network's root key is"):
            await member.do.add_admin(member.files.key.read_text(), "")
        assert f"{name_of(1)}(host1)" in (await member.do.add_admin(root, "")).unconfirmed
        with pytest.raises(ConfigError, match="only the root key revokes"):
            await member.do.revoke(["host1"])

        monkeypatch.setattr(service, "CONFIRM_S", 60.0)
        assert len((await member.do.invited_by("host1")).hosts) == 2
        outcome = await member.do.remove_admin(root, "host1", ["host3"], revoke=True)
        assert (outcome.hosts, outcome.unconfirmed) == (
            (f"{name_of(1)}(host1)", f"{name_of(4)}(host4)"),
            (),
        )
        assert kept.roles() == {
            1: MemberRole.REVOKED,
            2: MemberRole.ADMIN,
            3: MemberRole.MEMBER,
            4: MemberRole.REVOKED,
        }
        await until(lambda: not dropped.mesh.connections())
        assert kept.mesh.neighbour_address(name_of(2))


@pytest.mark.fake_clock
async def test_admins_go_on_without_the_root_key_and_a_new_one_takes_the_hosts_along(tmp_path):
    async with network(tmp_path, 3) as (_, (admin, member, thief)):
        stolen = admin.root_key()
        admin.files.roots()[0].unlink()
        assert await admin.invite()
        await thief.do.add_admin(stolen, "")
        old = await admin.invite()
        await admin.do.new_root()
        joined = await member.do.join(await admin.invite())
        assert joined.left == (f"{name_of(3)}(host3)",)
        with pytest.raises(ConfigError, match="the token is of another network"):
            await member.do.join(old)
        await member.connect(admin)
        await until(lambda: not thief.mesh.connections())
        assert member.roles() == {1: MemberRole.ADMIN, 2: MemberRole.MEMBER}


@pytest.mark.fake_clock
async def test_the_lock_names_hosts_without_keys_and_rival_roots(tmp_path):
    async with network(tmp_path, 3, password=b"secret") as (tasks, (admin, one, other)):
        await admin.invite()
        await until(
            lambda: (
                admin.roles() == {1: MemberRole.ADMIN, 2: MemberRole.WAITING, 3: MemberRole.WAITING}
            )
        )
        assert WarningCode.KEY_NOT_APPROVED in {each.code for each in one.service.warnings()}
        await admin.do.approve([one.service.view().key[:8]])
        with pytest.raises(ConfigError, match=r"have no key: \S+\(host3\);"):
            await admin.do.lock("", force=False)
        await admin.do.approve(["HOST3"])

        rival = await MemberWithoutRouter(tmp_path, 4, password=b"secret").start(tasks)
        await rival.invite()
        await rival.do.unlock("", no_password=False)
        await rival.connect(admin)
        await until(
            lambda: WarningCode.RIVAL_ROOT_KEY in {w.code for w in admin.service.warnings()}
        )
        with pytest.raises(ConfigError, match=r"another root key: \S+\(host4\);"):
            await admin.do.lock("", force=False)
        assert (await admin.do.lock("", force=True)).hosts == (f"{name_of(4)}(host4)",)
        await until(lambda: not rival.mesh.connections() and other.service.view().locked)


async def test_an_unlock_without_a_password_has_to_be_asked_for(tmp_path):
    async with network(tmp_path, 2) as (_, (admin, member)):
        with pytest.raises(ConfigError, match="add --no-password"):
            await admin.do.unlock("", no_password=False)
        await admin.do.unlock("", no_password=True)
        await until(lambda: not member.mesh.must_encrypt)


async def test_equal_nicknames_need_the_key(tmp_path):
    async with network(tmp_path, 2) as (tasks, (admin, member)):
        twin = MemberWithoutRouter(tmp_path, 3)
        twin.newcomer = twin.newcomer._replace(nick="host2")
        await (await twin.start(tasks)).do.join(await admin.invite())
        with pytest.raises(ConfigError, match='"host2" is ambiguous'):
            await admin.do.revoke(["host2"])
        with pytest.raises(ConfigError, match="no member is called"):
            await admin.do.revoke([""])
        await admin.do.revoke([twin.service.view().key[:20]])
        assert member.service.roster.revoked == {name_of(3)}


@pytest.mark.parametrize("damaged", ["key", "members"])
async def test_a_damaged_file_never_starts_a_node_without_keys(tmp_path, damaged):
    async with network(tmp_path, 1) as (_, (admin,)):
        await admin.invite()
    path = getattr(admin.files, damaged)
    content = path.read_bytes()
    for text in (b"", content[:-30], content.replace(b"A", b"", 1)):
        path.write_bytes(text)
        with pytest.raises(StartRefusedError, match=f"{path} is damaged"):
            open_list(admin.files, admin.newcomer.name)
        assert path.read_bytes() == text


@pytest.mark.fake_clock
async def test_soon_after_a_boot_the_first_invitation_waits_for_members(tmp_path, monkeypatch):
    async with network(tmp_path, 2) as (tasks, (admin, _)):
        await admin.stop()
        monkeypatch.setattr(commands, "_BOOTED_S", math.inf)
        again = MemberWithoutRouter(tmp_path, 3)
        again.port = admin.port
        await again.start(tasks)
        with pytest.raises(ConfigError, match="this host is no member of the network of"):
            await again.invite()


async def test_an_admin_says_that_it_could_not_store_a_revocation(tmp_path):
    async with network(tmp_path, 2) as (_, (admin, _lost)):
        admin.files.members.with_name(f".{admin.files.members.name}.new").mkdir()
        outcome = await admin.do.revoke(["host2"])
        assert (outcome.unconfirmed, bool(outcome.write_error)) == ((), True)


@pytest.mark.fake_clock
async def test_the_limit_of_admissions_is_announced_and_its_remedy_works(tmp_path, monkeypatch):
    for module in (roster, status):
        monkeypatch.setattr(module, "SIGNED_MAX", 5)

    def warned(host):
        found = status.warnings(host.service.roster, host.mesh)
        return [each.text for each in found if each.code is WarningCode.MEMBER_LIST_LARGE]

    async with network(tmp_path, 2) as (tasks, (admin, heir)):
        for number in range(3, 7):
            assert bool(warned(admin)) == (number == 6)
            runner = await MemberWithoutRouter(tmp_path, number).start(tasks)
            await runner.do.join(await admin.invite())
            await runner.connect(admin)
            assert await runner.do.leave()
            await runner.stop()
        assert warned(admin) == [
            "this admin has signed 5 of the 5 admissions that one admin can sign"
        ]
        with pytest.raises(ConfigError, match=r"limit of 5 admissions.*weft admin add"):
            await admin.invite()
        await admin.do.add_admin("", "host2")
        await until(lambda: heir.roles() == {1: MemberRole.ADMIN, 2: MemberRole.ADMIN})
        await heir.do.remove_admin(admin.root_key(), str(name_of(1)), None, revoke=False)
        assert heir.service.roster.room(Admit) == 4
        assert not heir.service.roster.list.left
        await (await MemberWithoutRouter(tmp_path, 7).start(tasks)).do.join(await heir.invite())
        await until(lambda: len(admin.roles()) == 3)
        assert warned(admin) == warned(heir) == []
