"""The DNS options of ``weft launch`` and ``weft control``.

Source of truth: docs/protocol/node.md#options.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Annotated, Final

import typer

from weftnet.options import common as opt

#: Same as in weftnet.nameserver, whose import would slow down the help; a test compares.
DOMAIN: Final = "weave.local."

_names = partial(typer.Option, rich_help_panel=opt.NAMES)


@dataclass(frozen=True, kw_only=True)
class NameOptions:
    """The DNS options. They have no effect with a peers file or on Kubernetes."""

    no_dns: Annotated[
        bool,
        _names("--no-dns", help="Turn off DNS on this host."),
    ] = False
    dns_domain: Annotated[
        str,
        _names("--dns-domain", metavar="DOMAIN", help="DNS domain of the containers."),
    ] = DOMAIN
    dns_listen_address: Annotated[
        str,
        _names(
            "--dns-listen-address",
            metavar="IP[:PORT],...",
            show_default="port 53 of the bridge and of Docker's bridge",
            help="Addresses that the DNS server listens on; IPv6 with a port as [::1]:53.",
        ),
    ] = ""
    dns_ttl: Annotated[
        int,
        _names(
            "--dns-ttl",
            metavar="SECONDS",
            min=0,
            max=2**31 - 1,
            help="TTL of the records in DNS responses.",
        ),
    ] = 1
    dns_fallback_timeout: Annotated[
        str,
        _names(
            "--dns-fallback-timeout",
            metavar="DURATION",
            help="Timeout of queries forwarded to the host's resolvers, such as 500ms. Most "
            "clients give up after 5s.",
        ),
    ] = "4s"
    dns_prefer_local: Annotated[
        bool,
        _names(
            "--dns-prefer-local",
            help="If several containers share a name, list those of this host first.",
        ),
    ] = False
    resolv_conf: Annotated[
        str,
        _names(
            "--resolv-conf",
            metavar="FILE",
            help="File with the upstream resolvers, for names outside the domain.",
        ),
    ] = "/etc/resolv.conf"
