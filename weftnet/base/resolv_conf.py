"""A parser for resolver configuration files such as ``/etc/resolv.conf``. Ref: resolver(5)."""

from __future__ import annotations

from typing import Any


def parse_resolver(content: bytes) -> dict[str, Any]:
    """Return the settings of a resolv.conf file, under the keys that a CNI result uses.

    The keys are ``nameservers``, ``domain``, ``search`` and ``options``. A key is absent if the
    file has no such setting. As in the C library, a byte that is not UTF-8 spoils only its word.

    Raises:
        ValueError: the file is not text.
    """
    dns: dict[str, Any] = {}
    for line in content.decode("utf-8-sig", "replace").splitlines():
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
    if not dns and b"\0" in content:
        raise ValueError("it has a NUL byte and no setting; save it as UTF-8 text")
    return dns
