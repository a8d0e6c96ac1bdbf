"""The options of ``weft launch`` and ``weft control`` for the names of containers.

Source of truth: docs/dns.md, docs/protocol/node.md#options.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Annotated, Final

import typer

from weftnet.control.options import common as opt

#: The value of nameserver.domain, whose import would delay the help; tested.
DOMAIN: Final = "weave.local."

_names = partial(typer.Option, rich_help_panel=opt.NAMES)


@dataclass(frozen=True, kw_only=True)
class NameOptions:
    """Options for names; with a peers file and in Kubernetes they do not apply."""

    no_dns: Annotated[
        bool,
        _names("--no-dns", help="Turn off DNS on this host."),
    ] = False
    dns_domain: Annotated[
        str,
        _names("--dns-domain", metavar="DOMAIN", help="Domain of the containers' names."),
    ] = DOMAIN
    dns_listen_address: Annotated[
        str,
        _names(
            "--dns-listen-address",
            metavar="IP[:PORT],...",
            show_default="port 53 of the bridge and of Docker's",
            help="Where to answer DNS.",
        ),
    ] = ""
    dns_ttl: Annotated[
        int,
        _names(
            "--dns-ttl",
            metavar="SECONDS",
            min=0,
            max=2**31 - 1,
            help="How long others may keep an answer.",
        ),
    ] = 1
    dns_fallback_timeout: Annotated[
        str,
        _names(
            "--dns-fallback-timeout",
            metavar="DURATION",
            help="Time for the host's resolvers to answer, as in 500ms; most clients wait for 5s.",
        ),
    ] = "4s"
    dns_prefer_local: Annotated[
        bool,
        _names(
            "--dns-prefer-local",
            help="If several containers have a name, answer with those of this host first.",
        ),
    ] = False
    resolv_conf: Annotated[
        str,
        _names(
            "--resolv-conf",
            metavar="FILE",
            help="File with the resolvers that know all other names.",
        ),
    ] = "/etc/resolv.conf"
