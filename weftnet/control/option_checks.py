"""Checks a node's options, as far as that needs neither the state file nor a change to the host.

A standby node and ``weft set`` run these checks before the running node is stopped.
"""

from __future__ import annotations

import os
from dataclasses import replace

from weftnet.api.http_addr import parse_http_addrs
from weftnet.base.errors import ConfigError
from weftnet.control import identity
from weftnet.control.membership.mesh_options import check_names, parse_subnets
from weftnet.host.firewall.third_party import Backend
from weftnet.host.overlap import parse_allowed
from weftnet.ipam.settings import parse_allocation
from weftnet.mesh.dialer import parse_peer_text
from weftnet.options.common import DEFAULT_RANGE
from weftnet.options.node import ControlOptions, parse_host


def check_options(options: ControlOptions) -> None:
    """Raise ConfigError if an option has an invalid value, or contradicts another."""
    parse_host(options.host)
    parse_http_addrs(options.http_addr)
    parse_http_addrs(options.status_addr, "--status-addr")
    parse_http_addrs(options.metrics_addr, "--metrics-addr")
    _check_static(options)
    check_names(options)
    for peer in options.peers or ():
        parse_peer_text(peer)
    if options.name is not None:
        identity.parse_name(options.name)
    if options.adopt_db is not None and not options.adopt:
        raise ConfigError("--adopt-db: the file is taken over only with --adopt; give both")
    parse_subnets(options.trusted_subnets)
    parse_allowed(options.allow_overlap or ())
    Backend.of(os.environ)
    _check_addresses(options)
    if not options.kubernetes:
        from weftnet.control.names import parse_names

        parse_names(options, options.bridge, options.docker_bridge)


def _check_static(options: ControlOptions) -> None:
    if options.static is not None and (
        options.peers or options.kubernetes or options.members_kubeconfig
    ):
        raise ConfigError(
            "--static: the peers file lists all peers; give no others, and omit --kubernetes and "
            "--members-kubeconfig"
        )


def _check_addresses(options: ControlOptions) -> None:
    if options.ipalloc_range is None:
        # The range then comes from the state file, so the default subnet cannot be checked here.
        options = replace(options, ipalloc_range=DEFAULT_RANGE, ipalloc_default_subnet="")
    parse_allocation(options, in_cluster=options.kubernetes)
