"""Validates names, labels, ports and networks by the rules of the Kubernetes API server. Sans-IO.

Each check raises :class:`FieldError` for an invalid value.

Ref: k8s.io/apimachinery, pkg/util/validation.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_interface
from typing import Final

from weftnet.policy.files.documents import FieldError, Path
from weftnet.policy.rules.fields import LabelSelector, is_port
from weftnet.policy.rules.model import PORT_MAX, PROTOCOLS

_LABEL_LEN_MAX: Final = 63
_SUBDOMAIN_LEN_MAX: Final = 253
_PORT_NAME_LEN_MAX: Final = 15
_DNS_LABEL: Final = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?")
_SUBDOMAIN: Final = re.compile(rf"{_DNS_LABEL.pattern}(\.{_DNS_LABEL.pattern})*")
_WORD: Final = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?")
_PORT_NAME: Final = re.compile(r"(?=.*[a-z])[a-z0-9]+(-[a-z0-9]+)*")
_PORT_RANGE: Final = re.compile(r"([0-9]{1,5}) ?[-:] ?([0-9]{1,5})")
_CIDR: Final = re.compile(r"[0-9a-fA-F.:]+/(0|[1-9][0-9]{0,2})")
_ENDS: Final = "with a letter or digit at both ends"
_WORD_RULE: Final = f"up to {_LABEL_LEN_MAX} letters, digits, '-', '_' and '.', {_ENDS}"


def quoted(text: str) -> str:
    """Quote a user's text for an error message, and shorten it if it is long."""
    return f'"{text[:80]}{"..." if text[80:] else ""}"'


def check_dns_label(name: str, path: Path) -> None:
    """Check the name of a namespace or a Service: a label of RFC 1123."""
    if len(name) > _LABEL_LEN_MAX or not _DNS_LABEL.fullmatch(name):
        rule = f"up to {_LABEL_LEN_MAX} lowercase letters, digits and '-', {_ENDS}"
        raise FieldError(path, f"{quoted(name)} is not a valid name; use {rule}")


def check_subdomain(name: str, path: Path) -> None:
    """Check the name of any other kind of object: a subdomain of RFC 1123."""
    if not _is_subdomain(name):
        rule = f"up to {_SUBDOMAIN_LEN_MAX} lowercase letters, digits, '-' and '.', {_ENDS}"
        raise FieldError(path, f"{quoted(name)} is not a valid name; use {rule}")


def check_key(key: str, path: Path) -> None:
    """Check the key of a label or an annotation: a qualified name."""
    prefix, slash, name = key.rpartition("/")
    if slash and not _is_subdomain(prefix):
        raise FieldError(path, f"{quoted(key)} is not a valid key; before '/' stands a domain name")
    if not _is_word(name):
        raise FieldError(path, f"{quoted(key)} is not a valid key; use {_WORD_RULE}")


def check_labels(labels: Mapping[str, str] | None, path: Path) -> None:
    """Check the keys and values of labels."""
    for key, value in (labels or {}).items():
        check_key(key, (*path, key))
        _check_value(value, (*path, key))


def check_selector(selector: LabelSelector | None, path: Path) -> None:
    """Check the keys and values of a label selector."""
    if selector is None:
        return
    check_labels(selector.match_labels, (*path, "matchLabels"))
    for number, each in enumerate(selector.match_expressions or ()):
        where = (*path, "matchExpressions", number)
        check_key(each.key, (*where, "key"))
        for index, value in enumerate(each.values or ()):
            _check_value(value, (*where, "values", index))


def check_port(port: int | str, path: Path) -> None:
    """Check a port's number, or its name: a service name of RFC 6335."""
    if isinstance(port, int):
        if not is_port(port):
            raise FieldError(path, f"ports are numbers from 1 to {PORT_MAX}")
    elif port.isdecimal():
        raise FieldError(path, f"{quoted(port)} is text; write the number without quotes")
    elif ends := _PORT_RANGE.fullmatch(port):
        remedy = f"a NetworkPolicy writes a range as port: {ends[1]}, endPort: {ends[2]}"
        raise FieldError(path, f"{quoted(port)} is not a port; {remedy}")
    elif len(port) > _PORT_NAME_LEN_MAX or not _PORT_NAME.fullmatch(port):
        rule = f"up to {_PORT_NAME_LEN_MAX} lowercase letters, digits and single inner '-'"
        raise FieldError(path, f"{quoted(port)} is not a valid name of a port; use {rule}")


def check_protocol(protocol: str, path: Path) -> None:
    """Check the protocol of a port."""
    if protocol not in PROTOCOLS:
        raise FieldError(path, f"{quoted(protocol)} is none of {', '.join(PROTOCOLS)}")


def parse_cidr(text: str, path: Path, *, host_bits: bool) -> IPv4Network | IPv6Network:
    """Parse a CIDR. With ``host_bits``, bits beyond the prefix may be set, as in 10.1.2.3/8."""
    try:
        found = ip_interface(text if _CIDR.fullmatch(text) else "")
    except ValueError as err:
        raise FieldError(path, f"{quoted(text)} is not a network; write it as 10.0.0.0/8") from err
    if isinstance(found, IPv6Address) and found.ipv4_mapped is not None:
        raise FieldError(path, f"{quoted(text)} is an IPv4-mapped address; write it as IPv4")
    if not host_bits and found.ip != found.network.network_address:
        remedy = f"write {found.network} or {found.ip}/{found.max_prefixlen}"
        raise FieldError(path, f"{quoted(text)} has bits set beyond the prefix length; {remedy}")
    return found.network


def _check_value(value: str, path: Path) -> None:
    if value and not _is_word(value):
        raise FieldError(path, f"{quoted(value)} is not a valid value; use {_WORD_RULE}")


def _is_word(text: str) -> bool:
    return len(text) <= _LABEL_LEN_MAX and _WORD.fullmatch(text) is not None


def _is_subdomain(text: str) -> bool:
    return len(text) <= _SUBDOMAIN_LEN_MAX and _SUBDOMAIN.fullmatch(text) is not None
