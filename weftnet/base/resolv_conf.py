"""The content of a resolver's file such as ``/etc/resolv.conf``. Source of truth: resolver(5)."""

from __future__ import annotations

from typing import Any


def parse_resolver(text: str) -> dict[str, Any]:
    """Return the settings in the text of a resolver's file, under the keys of a CNI result.

    These are ``nameservers``, ``domain``, ``search`` and ``options``, each if there are any.
    """
    dns: dict[str, Any] = {}
    for line in text.splitlines():
        words = line.split()
        if len(words) < 2 or words[0][0] in "#;":
            continue
        match words[0]:
            case "nameserver":
                dns.setdefault("nameservers", []).append(words[1])
            case "domain":
                dns["domain"] = words[1]
            case "search":
                dns.setdefault("search", []).extend(words[1:])
            case "options":
                dns.setdefault("options", []).extend(words[1:])
    return dns
