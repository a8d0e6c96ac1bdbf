"""Builds the options of the mesh from the options that the user has given, and validates them."""

from __future__ import annotations

import ipaddress
import random
import zlib

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.contract.features import FIXED_IN_MAP, Feature
from weftnet.control.password import Password
from weftnet.ipam.wire import NICK_LEN_MAX
from weftnet.linux import open_files
from weftnet.mesh.options import MeshOptions, Network
from weftnet.mesh.topology.peers import SHORT_IDS
from weftnet.options.declaration import declared
from weftnet.options.node import MembershipOptions, MeshSettings


def mesh_options(
    settings: MembershipOptions, name: PeerName, password: Password, ciphers: str
) -> MeshOptions:
    """Build the mesh's options for a new run, with limits that fit the limit of open files.

    Raises:
        ConfigError: an option is invalid.
    """
    check_names(settings)
    budget = open_files.budget()
    offered = {Feature.CIPHERS: ciphers, **dict.fromkeys((Feature.ECHO, *FIXED_IN_MAP), "true")}
    offered[Feature.KEY_RENEWAL] = "true" if password.value else ""
    offered[Feature.STREAMS] = "" if settings.no_tcp_fallback else "true"
    trusted_subnets = parse_subnets(settings.trusted_subnets)
    offered[Feature.TRUSTED] = "true" if trusted_subnets else ""
    chosen = {field: getattr(settings, field) for field in declared(MeshSettings)}
    chosen["conn_limit"] = min(settings.conn_limit or budget.peers, budget.peers)
    # In a thin mesh, each node connects to only a few peers, and reaches the rest by direct paths
    # (UDP paths between unconnected peers). Without direct paths it would relay most frames, so
    # use a full mesh. The limit 0 means that the mesh never becomes thin.
    if settings.no_direct_paths:
        chosen["full_mesh_limit"] = 0
    return MeshOptions(
        **chosen,
        name=name,
        nick=settings.nickname,
        uid=random.SystemRandom().randrange(1, 1 << 64),
        port=settings.port,
        password=password.value,
        old_password=password.old,
        handshakes_max=budget.handshakes,
        dials_max=budget.dials,
        discovery=not settings.no_discovery,
        trusted_subnets=trusted_subnets,
        features=tuple((key, value) for key, value in offered.items() if value),
        # After a restart, neighbours keep using the short ID (our number in VXLAN datagrams) of
        # the previous run. So derive the short ID from the name, which makes it equal in all runs.
        short_id=zlib.crc32(name.octets) % SHORT_IDS,
        # Start the connection numbers at random. A router that outlives this control process must
        # not confuse the connections of the next control process with those of this one.
        first_conn=random.SystemRandom().randrange(1, 1 << 31) << 16,
    )


def check_names(settings: MembershipOptions) -> None:
    """Raise ConfigError if the nickname is too long, or if ``--resume`` is given with peers."""
    if settings.resume and settings.peers:
        raise ConfigError(
            "--resume: uses the peers of the previous run; give none, or leave --resume out"
        )
    if len(settings.nickname) > NICK_LEN_MAX:
        raise ConfigError(
            f"--nickname: it has {len(settings.nickname)} characters; give one of at most "
            f"{NICK_LEN_MAX}"
        )


def parse_subnets(text: str) -> tuple[Network, ...]:
    """Parse the CIDRs of ``--trusted-subnets``, separated by commas.

    Raises:
        ConfigError: one of them is not a CIDR.
    """
    found: list[Network] = []
    for part in filter(None, (piece.strip() for piece in text.split(","))):
        try:
            if "/" not in part:
                raise ValueError
            found.append(ipaddress.ip_network(part, strict=False))
        except ValueError:
            raise ConfigError(
                f'--trusted-subnets: "{part}" is not a subnet; write CIDRs as "10.0.0.0/8"'
            ) from None
    return tuple(found)
