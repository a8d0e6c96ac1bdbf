"""Tests of the redirection of port 53, in a real kernel.

Ref: docs/protocol/dns.md#port-53.
"""

import functools
import socket
import subprocess
from contextlib import closing

import anyio
import dns.asyncquery
import dns.message

from tests.nameserver.probe import DROPPED, outcome
from tests.nameserver.responders import addresses, for_all, responder
from tests.native.namespace import in_new_netns
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.listeners import Listeners

#: More than have a socket of their own.
HOSTS = [each for last in range(1, 5) for each in (f"10.32.0.{last}", f"fd00::{last}")]
QUERY = dns.message.make_query("web", "A")
SO_NO_CHECK = 11


def run(*argv, text):
    subprocess.run(argv, input=text, text=True, check=True)


def with_listeners(test):
    async def serve():
        made = Listeners(
            for_all(responder()), None, Clients(1024), "/proc", "weave", redirects=True
        )
        with closing(made), anyio.fail_after(30):
            async with anyio.create_task_group() as tasks:
                wanted = [(each, 53) for each in HOSTS]
                await test(made, functools.partial(made.sync, wanted, HOSTS[1:], tasks))
                tasks.cancel_scope.cancel()

    @in_new_netns
    def wrapped():
        added = (f"addr add {each} dev lo {'nodad' * (':' in each)}" for each in HOSTS)
        run("ip", "-batch", "-", text="\n".join(("link set lo up", *added)))
        anyio.run(serve)

    return wrapped


def bound(host, port=53):
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind((host, port))
    return sock


@with_listeners
async def test_a_firewall_sees_only_port_53(listeners, sync):
    rules = "policy drop; ct state established accept; th dport 53 accept;"
    chains = (
        f"chain {at} {{ type filter hook {at} priority 0; {rules} }};" for at in ("input", "output")
    )
    run("nft", "-f", "-", text=f"table inet strict {{ {' '.join(chains)} }}")
    await sync()
    assert not listeners.problems
    for host in HOSTS:
        for transport in (dns.asyncquery.udp, dns.asyncquery.tcp):
            assert addresses(await transport(QUERY, host, timeout=10)) == ["10.32.0.1"]
    with bound("0.0.0.0"), bound(HOSTS[0], 0) as client:
        client.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 1)
        client.sendto(QUERY.to_wire(), (HOSTS[0], 53))
        await anyio.wait_readable(client)


@with_listeners
async def test_a_client_returns_from_a_published_port(listeners, sync):
    dnat = "type nat hook output priority -100; udp dport 53 dnat to 127.0.0.9:5353;"
    run("nft", "-f", "-", text=f"table ip runtime {{ chain out {{ {dnat} }}; }}")
    script = "printf docker-proxy >/proc/self/comm; echo; read line"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with bound("0.0.0.0") as port, bound("127.0.0.9", 5353) as theirs, bound(HOSTS[0], 0) as client:
        async with await anyio.open_process(
            ["sh", "-c", script], pass_fds=[port.fileno()], **pipes
        ) as proxy:
            await proxy.stdout.receive()
            client.sendto(QUERY.to_wire(), (HOSTS[0], 53))
            await anyio.wait_readable(theirs)
            await sync()
            assert not listeners.problems
            client.sendto(QUERY.to_wire(), (HOSTS[0], 53))
            await anyio.wait_readable(client)


@with_listeners
async def test_the_operators_server_keeps_its_address(listeners, sync):
    for address, kept in (("0.0.0.0", HOSTS[0]), (HOSTS[2], HOSTS[2])):
        await sync()
        assert not listeners.problems
        with bound(address) as theirs, bound(kept, 0) as client:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(listeners.watch_others, tasks.cancel_scope.cancel)
                client.sendto(QUERY.to_wire(), (kept, 53))
            await sync()
            assert list(listeners.problems) == [(kept, 53)]
            client.sendto(QUERY.to_wire(), (kept, 53))
            await anyio.wait_readable(theirs)


@with_listeners
async def test_a_reload_of_the_firewall(listeners, sync):
    await sync()
    saved = (await anyio.run_process(["nft", "list", "ruleset"])).stdout.decode()
    for reload in ("flush ruleset", f"flush ruleset\n{saved}", saved):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(listeners.watch_tables, tasks.cancel_scope.cancel)
            await anyio.wait_all_tasks_blocked()
            run("nft", "-f", "-", text=reload)
        await sync()
        assert addresses(await dns.asyncquery.udp(QUERY, HOSTS[-1], timeout=10))
    listeners.close()
    assert not (await anyio.run_process(["nft", "list", "tables"])).stdout


@with_listeners
async def test_an_address_that_has_just_left_is_no_problem(listeners, sync):
    run("ip", "-batch", "-", text=f"addr del {HOSTS[2]}/32 dev lo")
    await sync()
    assert (listeners.problems, listeners.hosts) == ({}, {*HOSTS} - {HOSTS[2]})


@with_listeners
async def test_no_query_is_refused_between_two_servers(listeners, sync):
    await sync()
    listeners.drop_queries()
    for host in HOSTS[:2]:
        assert [outcome(host, "web", tcp=tcp) for tcp in (False, True)] == [DROPPED] * 2
    await sync()
    assert addresses(await dns.asyncquery.tcp(QUERY, HOSTS[0], timeout=10))
