"""The comparison of a project on our driver with the same project on the runtime's bridges.

This module also defines which differences are permitted.
"""

from __future__ import annotations

import contextlib
import subprocess
from functools import partial

import anyio

from tests.runtimes.differential.inspection import PLACEHOLDER, TRUE, arrivals, inspected
from tests.runtimes.differential.observation import connections, layout, resolutions
from tests.waiting import until

_ROUNDS_MAX = 6


async def gather(*steps):
    """Await all steps at once, and return their results."""
    results = [None] * len(steps)

    async def run(index):
        results[index] = await steps[index]

    async with anyio.create_task_group() as tasks:
        for index in range(len(steps)):
            tasks.start_soon(run, index)
    return results


class Comparison:
    """Compares Docker's ``sites`` with the ``reference``. ``lan`` is a host without a node.

    ``release`` is Docker's major and minor version.
    """

    def __init__(self, sites, reference, lan, release=(0, 0)):
        self.sites = sites
        self.reference = reference
        self.lan = lan
        self.release = release
        self.versions = (4, 6) if reference.ipv6 else (4,)
        self.ours, self.theirs = [], []
        self._unmap = (28, 0) <= release < (29, 1)  # it writes ::ffff:A.B.C.D into /etc/hosts
        self._shows_gateways = release >= (29, 0)

    async def apply(self, services, operation):
        """Await ``operation(site, services)`` on the services' hosts and on the reference."""
        parts = [
            (site, [one for one in services if site is self.sites[one.host]]) for site in self.sites
        ]
        parts.append((self.reference, services))
        await gather(*(operation(site, part) for site, part in parts if part))

    async def check(self, step, *, probe, renumbered=()):
        """Compare addresses and layouts; with ``probe`` also ``inspect``, connections and names.

        The automatic addresses of the services ``renumbered`` may have changed.
        """
        before = self._addresses(self.ours), self._addresses(self.theirs)
        sites = [one for one in (*self.sites, self.reference) if one.services]
        *parts, self.theirs = await gather(*(one.running() for one in sites))
        self.ours = [one for part in parts for one in part]
        assert sorted(one.name for one in self.ours) == sorted(one.name for one in self.theirs)
        free = {name for one in renumbered for name in one.containers}
        self._require(step, self._address_differences(*before, free))
        for version in self.versions:
            # before Docker 28, routes may follow a container's start
            differences = partial(self._layout_differences, version)
            with contextlib.suppress(AssertionError):
                await until(lambda differences=differences: not differences())
            self._require(f"{step}, IPv{version}", differences())
            if probe:
                self._require(f"{step}, IPv{version}", await self._probe_differences(version))
                self._require(
                    f"{step}, IPv{version}", await self._shown_differences(sites, version)
                )
                await self.check_ports(step, version)

    async def check_ports(self, step, version=4, *, are_open=True):
        """Compare which published ports the LAN reaches, and where its packets arrive."""
        ours, theirs = set(), set()
        expected = sum(bool(one.service.port) for one in self.theirs) if are_open else 0
        for _ in range(_ROUNDS_MAX):
            found = await gather(
                *(arrivals(one, self.lan, version) for one in (self.ours, self.theirs))
            )
            ours, theirs = ours | found[0], theirs | found[1]
            if min(len(ours), len(theirs)) >= expected:
                break
        assert len(theirs) == expected, f"the reference does not work after {step}: {theirs}"
        differences = [
            f"only {'weave' if one in ours else 'bridge'}: {one}" for one in ours ^ theirs
        ]
        self._require(f"{step}, IPv{version}", differences)

    async def _shown_differences(self, sites, version):
        networks = {site.host.name: await site.networks() for site in sites}
        references, found = {one.name: one for one in self.theirs}, []
        for one in self.ours:
            pair = (one, references[one.name])
            ours, theirs = (inspected(each, networks[each.host.name], version) for each in pair)
            given = {link.network.name: link.network for link in one.service.links}
            for (name, field), value in ours.items():
                is_unknown = self._cannot_show(one.service, given[name], field, version)
                if value not in (TRUE, PLACEHOLDER if is_unknown else theirs[name, field]):
                    found.append(f"{one.name} on {name}: the {field} is {value}")
        return found

    def _cannot_show(self, service, network, field, version):
        """Return whether docs/reference/runtimes.md#what-inspect-shows allows a placeholder."""
        has_gateway = version == 4 and (
            network.gateway or (network.is_custom and self._shows_gateways)
        )
        return {
            "subnet": not (network.subnet if version == 4 else network.subnet6),
            "network's gateway": not has_gateway,
            "gateway": service.port,
        }.get(field)

    def _require(self, step, differences):
        services = map(str, self.reference.services.values())
        assert not differences, "\n".join((f"after {step}:", *differences, *services))

    def _addresses(self, containers):
        return {
            (one.name, network, version): address
            for one in containers
            for version in self.versions
            for network, address in one.addresses(version).items()
        }

    def _address_differences(self, ours_before, theirs_before, free):
        ours, theirs = self._addresses(self.ours), self._addresses(self.theirs)
        wanted = {
            key: ours_before[key]
            for key in ours.keys() & ours_before.keys()
            if key[0] not in free and self._must_keep(theirs_before[key], theirs[key])
        }
        wanted |= {
            (one.name, link.network.name, version): address
            for one in self.ours
            for link in one.service.links
            for version, address in ((4, link.address), (6, link.address6))
            if address and version in self.versions
        }
        found = [
            f"{key} has {ours[key]}, not {one}" for key, one in wanted.items() if ours[key] != one
        ]
        holders = {address: key[0] for key, address in ours_before.items()}
        found += [
            f"{key} has {address}, the address of {holders[address]}"
            for key, address in ours.items()
            if holders.get(address, key[0]) != key[0]
        ]
        if len(set(ours.values())) < len(ours):
            found.append(f"an address is in use twice: {ours}")
        return found

    def _must_keep(self, bridge_before, bridge_now):
        return bridge_before == bridge_now

    def _layout_differences(self, version):
        references = {one.name: one for one in self.theirs}
        found = []
        for one in self.ours:
            ours = layout(one, version, unmap=self._unmap)
            theirs = layout(references[one.name], version, unmap=False)
            assert theirs.own, "the reference does not work"
            if not self._agree(one.service, ours, theirs):
                found.append(f"{one.name} has {ours}, on bridges {theirs}")
        return found

    def _agree(self, service, ours, theirs):
        # Docker connects several networks in a random order, and for published ports it puts
        # docker_gwbridge after the first that is not internal. Docker 20.10 gives an internal
        # bridge a default route, which leads nowhere.
        names, wanted = set(ours.interfaces.values()), set(theirs.interfaces.values())
        wanted |= {f"eth{len(wanted)}"} if service.port else set()
        return (
            ours.interfaces.keys() == theirs.interfaces.keys()
            and {"eth0"} <= names <= wanted
            and ours.defaults == ([] if service.is_internal else theirs.defaults)
            and ours.own == theirs.own
        )

    def _also_expected(self):
        return set()

    async def _probe_differences(self, version):
        # A busy machine misses responses, so rounds add up. A wrong result never goes away.
        found, reached, names = set(), set(), set()
        # A bridge takes another MAC address when it loses a port, and does not announce that.
        for one in (*self.theirs, self.reference.host):
            one.call(partial(subprocess.run, ["ip", "neighbour", "flush", "all"], check=True))
        for index in range(_ROUNDS_MAX):
            results = await gather(
                connections(self.theirs, self.lan, version, 80),
                connections(self.ours, self.lan, version, 81),
                resolutions(self.theirs, version),
                resolutions(self.ours, version),
            )
            reached |= results[0]
            names |= results[2]
            found |= results[1] | results[3]
            differing = found ^ (reached | names | self._also_expected())
            if index and not differing:
                break
        assert min(len(reached), len(names)) > 2 * len(self.theirs), "the reference does not work"
        return [f"only {'weave' if one in found else 'bridge'}: {one}" for one in sorted(differing)]


class PodmanComparison(Comparison):
    """The same for podman, whose bridges promise less."""

    def _must_keep(self, bridge_before, bridge_now):
        return True

    def _cannot_show(self, service, network, field, version):
        return False

    def _agree(self, service, ours, theirs):
        # each bridge that is not internal has a default route, and the order of networks is random
        return (
            ours.interfaces.keys() == theirs.interfaces.keys()
            and set(ours.interfaces.values()) == set(theirs.interfaces.values())
            and ours.defaults in ([[one] for one in theirs.defaults] or [[]])
            and ours.own == theirs.own
        )

    def _also_expected(self):
        """Return connections to published ports, which ``isolate=strict`` blocks on bridges."""
        return {
            f"{client.name} to port {server.service.port}: {server.name} accepts"
            for client in self.theirs
            for server in self.theirs
            if server.service.port and not client.service.is_internal
        }
