"""Resolves the names that users give for the two ends (*parties*) of a policy query. Sans-IO.

shop/web                      a pod, else the pods of a workload, else a Service
shop/app=web,tier=front       the pods that have these labels
shop/service/db, db.shop.svc  a Service
node/worker-1                 a Node
10.32.0.7, fd00:32::a20:7     the pod, Node or Service with this address, else another host
example.com                   a host outside of the cluster that has this name
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.base.text import list_some
from weftnet.policy.files.records import Service
from weftnet.policy.queries.cluster import Cluster, Member
from weftnet.policy.rules.addresses import canonical_address, families_of, is_within, number_of
from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import ContainerPort, Pod, canonical_name

DEFAULT_NAMESPACE: Final = "default"
_NAMESPACE: Final = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_LABEL: Final = re.compile(r"\s*([\w./-]+)\s*==?\s*([\w.-]*)\s*", re.ASCII)
_SERVICE: Final = re.compile(r"(?:([^/]+)/)?(?:service|svc)/([^/=]+)")
_SERVICE_DOMAIN: Final = re.compile(r"([\w-]+)\.([\w-]+)\.svc(\.[\w.-]*)?")
_DOMAIN: Final = re.compile(r"([\w-]{1,63}\.)+[a-z][\w-]{0,62}", re.ASCII)
_NAMED_MAX: Final = 5


class UnknownServicesError(ConfigError):
    """An end of the query may be a Service, but the cluster's Services have not been listed."""


class Party(msgspec.Struct, frozen=True):
    """One end of a query: the pods in ``members``, or a host with an ``address`` or a ``domain``.

    ``is_assumed`` means that no real pod matched, and that the only member is hypothetical.
    ``is_exact`` means that the user has named exactly this pod. ``node`` is the Node that has
    ``address``. ``assumed`` and ``notes`` are lines for the user. ``families`` is set if the user
    has named an address or a Service; otherwise the members or the Node determine the families.
    """

    name: str
    members: tuple[Member, ...] = ()
    is_assumed: bool = False
    is_exact: bool = False
    service: Service | None = None
    address: str = ""
    node: str = ""
    domain: str = ""
    assumed: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    families: tuple[Family, ...] = ()


def find_party(cluster: Cluster, text: str, namespace: str = "") -> Party:
    """Resolve the ``text`` by which a user names an end. ``namespace`` is the default namespace.

    Raises:
        ConfigError: the text is not valid, or nothing has this name.
    """
    namespace = check_namespace(namespace or DEFAULT_NAMESPACE)
    if address := address_of(text):
        return replace(_at_address(cluster, address), families=(Family.of(address),))
    if named := _SERVICE.fullmatch(text):
        return _named_service(cluster, text, f"{named[1] or namespace}/{named[2]}")
    if named := _SERVICE_DOMAIN.fullmatch(canonical_name(text)):
        return _named_service(cluster, text, f"{named[2]}/{named[1]}")
    first, slash, name = text.partition("/")
    # the slash may also be part of a label's key, but then there is nearly always a dot before it
    if slash and not ("=" in first or ("." in first and "=" in name)):
        namespace = check_namespace(first)
    else:
        name = text
    if "=" in name:
        return _labelled(cluster, f"{namespace}/{name}", namespace, _labels(name))
    return _named(cluster, text, namespace, name)


def address_of(text: str) -> str:
    """Parse ``text`` as an IP address, with or without brackets. Return "" if it is not one."""
    return canonical_address(text.removeprefix("[").removesuffix("]"))


def namespaces_of(text: str, namespace: str, services: Iterable[Service]) -> set[str]:
    """Return a superset of the namespaces that contain pods which ``text`` may refer to."""
    if address := address_of(text):
        return {each.namespace for each in services if address in each.cluster_ips}
    return {namespace, text.partition("/")[0], *canonical_name(text).split(".")[1:2]}


def check_namespace(name: str) -> str:
    """Return ``name``. Raise ConfigError if it is not a valid name for a namespace."""
    if not _NAMESPACE.fullmatch(name):
        raise ConfigError(f"{name[:80]!r} is not the name of a namespace")
    return name


def some(names: Iterable[str]) -> str:
    """Return the first few of these names, and the number of the others."""
    return list_some(sorted(set(names)), _NAMED_MAX)


def _named(cluster: Cluster, text: str, namespace: str, name: str) -> Party:
    key = f"{namespace}/{name}"
    ours = [each for each in cluster.members if each.pod.namespace == namespace]
    if found := [each for each in ours if key in (each.pod.key, each.workload)]:
        return _of_members(key, found, is_exact=not any(each.is_template for each in found))
    if namespace == "node" and (node := cluster.nodes.get(name)) and node.addresses:
        return Party(key, address=node.addresses[0], node=name)
    domain = canonical_name(text)
    if _DOMAIN.fullmatch(domain):
        return _domain(cluster, domain)
    if ":" in name or not name.strip("0123456789./"):
        raise ConfigError(f"{text}: this is neither a pod nor an IP address")
    if service := next((each for each in _services(cluster, text) if each.key == key), None):
        return _behind(cluster, service)
    others = some(each.workload for each in cluster.members if each.workload.endswith(f"/{name}"))
    hint = f"there is {others}" if others else f"labels work, too: {namespace}/app={name}"
    raise ConfigError(f"{text}: there is no pod {key} in {cluster.origin}; {hint}")


def _of_members(name: str, found: Sequence[Member], *, is_exact: bool = False) -> Party:
    keys = [each.pod.key for each in found]
    notes = () if keys == [name] else (f"{name} is {some(keys)}",)
    return Party(name, tuple(found), is_exact=is_exact and keys == [name], notes=notes)


def _labels(text: str) -> Labels:
    found: dict[str, str] = {}
    for pair in text.split(","):
        match = _LABEL.fullmatch(pair)
        if match is None or found.setdefault(match[1], match[2]) != match[2]:
            raise ConfigError(f"{text}: write labels as KEY=VALUE,KEY=VALUE, each key once")
    return found


def _labelled(cluster: Cluster, name: str, namespace: str, labels: Mapping[str, str]) -> Party:
    ours = [each for each in cluster.members if each.pod.namespace == namespace]
    if found := [each for each in ours if labels.items() <= each.pod.labels.items()]:
        return _of_members(name, found)
    text = ",".join(f"{key}={value}" for key, value in labels.items())
    member = Member(Pod(namespace, text, labels), is_template=True)
    assumed = f"a pod with just the labels {member.pod.key}; {cluster.origin} has none with them"
    is_known = ours or namespace in cluster.namespaces
    is_known = is_known or any(each.namespace == namespace for each in cluster.policies)
    notes = () if is_known else (f"{cluster.origin} has nothing in the namespace {namespace}",)
    return Party(name, (member,), is_assumed=True, assumed=(assumed,), notes=notes)


def _at_address(cluster: Cluster, address: str) -> Party:
    for member in cluster.members:
        if address in member.pod.addresses:
            pod = replace(member.pod, addresses=(address,))
            return Party(pod.key, (replace(member, pod=pod),), is_exact=True)
    of_node = cluster.aliases.get(address, address)
    for name, node in cluster.nodes.items():
        if of_node in node.addresses:
            return Party(address, address=address, node=name, notes=(f"{address} is Node {name}",))
    for service in _services(cluster, address):
        if address in service.cluster_ips:
            return _behind(cluster, service)
    first, last = cluster.pod_addresses(Family.of(address))
    if is_within(number_of(address), cluster.only_pods):
        assumed = (
            f"{address} is a pod without known labels and policies; only a pod can have it, and "
            f"none in {cluster.origin} has it yet"
        )
    elif cluster.only_pods and is_within(number_of(address), cluster.pod_ranges):
        assumed = f"{address} may be a container that is no pod; no pod in {cluster.origin} has it"
    elif is_within(number_of(address), cluster.pod_ranges):
        assumed = f"{address} may be a new pod; none in {cluster.origin} has it yet"
    elif first <= number_of(address) <= last:
        assumed = f"{address} is no pod, though in their range; none in {cluster.origin} has it"
    elif cluster.is_live:
        assumed = f"{address} is neither an unlisted address of a Node nor a load balancer"
    else:
        assumed = f"{address} is outside of the cluster; nothing in {cluster.origin} has it"
    return Party(address, address=address, assumed=(assumed,))


def _domain(cluster: Cluster, domain: str) -> Party:
    # try "service.namespace" first, as the DNS search list of a pod does
    key = "/".join(reversed(domain.split(".")))
    if key.count("/") == 1:
        for service in _services(cluster, domain):
            if service.key == key:
                return _behind(cluster, service)
    assumed = (
        f"{domain} is outside of the cluster, and the source has looked it up in the cluster's "
        "DNS, which its policies have to allow, too"
    )
    return Party(domain, domain=domain, assumed=(assumed,))


def _services(cluster: Cluster, text: str) -> tuple[Service, ...]:
    if cluster.services is None:
        raise UnknownServicesError(f"{text}: the Services of {cluster.origin} are not known")
    return cluster.services


def _named_service(cluster: Cluster, text: str, key: str) -> Party:
    for service in _services(cluster, text):
        if service.key == key:
            return _behind(cluster, service)
    raise ConfigError(
        f"{text}: there is no Service {key} in {cluster.origin}; policies see the pod behind a "
        "Service, so ask about that"
    )


def _behind(cluster: Cluster, service: Service) -> Party:
    name = f"Service {service.key}"
    if not service.selector:
        raise ConfigError(
            f"{name} selects no pods; policies see the address behind it, so ask about that: "
            f"'kubectl -n {service.namespace} get endpointslices' shows it"
        )
    found = _labelled(cluster, name, service.namespace, service.selector)
    named = tuple(
        ContainerPort(each.target_port, each.protocol, each.port)
        for each in service.ports
        if isinstance(each.target_port, str) and found.is_assumed
    )
    if named:
        member = replace(found.members[0], pod=replace(found.members[0].pod, ports=named))
        assumed = f"its named ports have the numbers of the ports of {name}"
        found = replace(found, members=(member,), assumed=(*found.assumed, assumed))
    return replace(found, service=service, families=families_of(service.cluster_ips))
