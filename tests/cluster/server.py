"""A fake Kubernetes API server with fault injection.

It serves Nodes, one ConfigMap, Events and watches, and speaks HTTPS with its own certificate. The
caller opens the listening socket, which may be in another network namespace. The server runs in its
own thread, and the test's thread calls the methods.
"""

from __future__ import annotations

import asyncio
import copy
import datetime as dt
import json
import math
import re
import socket
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable
from ipaddress import ip_address
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import uvicorn
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from tests.cluster.collection import Collection, listed, too_large
from tests.cluster.leases import serve_lease
from tests.waiting import until_sync
from weftnet.base.ip import Family

Object = dict[str, Any]
_POLL_S = 0.01
PODS = "/api/v1/pods"
NAMESPACES = "/api/v1/namespaces"
SERVICES = "/api/v1/services"
POLICIES = "/apis/networking.k8s.io/v1/networkpolicies"
CLUSTER_POLICIES = "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies"
SYSTEM_SERVICES = "/api/v1/namespaces/kube-system/services"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/kube-system/endpointslices"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-public/leases"
_POLICIES_WITHIN = "/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies"
_GROUP = "/apis/policy.networking.k8s.io"
_DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
CONFIG_MAPS = "/api/v1/namespaces/kube-system/configmaps"


def listen(host: str = "127.0.0.1", port: int = 0) -> socket.socket:
    """Open a socket for a server."""
    listener = socket.socket(Family.of(host).af)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind((host, port))
    listener.listen(128)
    return listener


class _Server(uvicorn.Server):
    """Leaves no connection open, whatever its client does."""

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await super().shutdown(sockets)
        # uvicorn does not know of connections that were just accepted, or have not finished the TLS
        # handshake
        loop: Any = asyncio.get_running_loop()
        for _ in range(3):
            await asyncio.sleep(_POLL_S)
            for transport in [*loop._transports.values()]:
                transport.abort()


class ApiServer:
    """``directory`` gets the files of a service account. Use it as a context.

    With ``intermediate`` the cluster's CA is issued by a root that the account does not have.
    """

    def __init__(
        self, directory: Path, listener: socket.socket, *, intermediate: bool = False
    ) -> None:
        self.account = directory
        self.host, self.port = listener.getsockname()[:2]
        self._listener = listener
        self._lock = threading.RLock()
        self.revision = 100
        self.nodes: dict[str, Object] = {}
        self.map: Object | None = None
        self.events: list[Object] = []
        #: Every request as (method, path without its query), and the queries of lists and watches.
        self.requests: list[tuple[str, str]] = []
        self.queries: list[dict[str, str]] = []
        #: Changes of nodes by revision; those before ``oldest`` are forgotten.
        self._changes: list[tuple[int, str, Object]] = []
        self.oldest = 0
        self.token = "first"
        #: Objects that policies need, by the paths of their collections.
        self.collections = {
            path: Collection()
            for path in (
                PODS,
                NAMESPACES,
                POLICIES,
                CLUSTER_POLICIES,
                SERVICES,
                SYSTEM_SERVICES,
                SLICES,
                LEASES,
                CONFIG_MAPS,
            )
        }
        self.collections[NAMESPACES].put(
            {"metadata": {"name": "kube-system", "uid": str(uuid.uuid4())}}
        )
        #: The versions in which ClusterNetworkPolicies are served; None without their definition.
        self.policy_versions: list[str] | None = ["v1alpha2"]
        #: The pods of the DaemonSet, and the rights that an access review denies, as "get nodes".
        self.daemon_pods: list[Object] = []
        self.denied: set[str] = set()
        self.daemon_set: Object | None = None
        #: Refuse all requests for Leases, as after the rollback to a release without that right.
        self.forbids_leases = False
        #: The source ports of all requests.
        self.ports: set[int] = set()
        #: Respond to everything with this status, or not at all.
        self.refuses = 0
        self.is_silent = False
        #: The time that each request takes.
        self.delay_s = 0.0
        self.bookmarks_s = 0.5
        #: Keep the watches of Nodes open but send nothing, as just after a partition.
        self.watches_lag = False
        self._generation = 0
        self._write_account(intermediate)
        app = Starlette(
            routes=[
                Route("/api/v1/nodes", self._list_nodes),
                Route("/api/v1/nodes/{name}", self._one_node),
                Route(_GROUP, self._discover),
                Route(_GROUP + "/{version}", self._discover),
                Route(_DEFINITIONS, self._watch_definition),
                Route("/api/v1/nodes/{name}/status", self._patch_status, methods=["PATCH"]),
                Route("/api/v1/namespaces/kube-system/pods", self._list_daemon_pods),
                Route("/apis/apps/v1/namespaces/kube-system/daemonsets/weave-net", self._one_set),
                Route(_REVIEWS, self._review_access, methods=["POST"]),
                Route(CONFIG_MAPS, self._create_map, methods=["POST"]),
                Route(f"{CONFIG_MAPS}/weave-net", self._one_map, methods=["GET", "PATCH"]),
                Route(NAMESPACES + "/{namespace}/events", self._create_event, methods=["POST"]),
                Route(NAMESPACES + "/{namespace}/pods", self._serve_collection),
                Route(_POLICIES_WITHIN, self._serve_collection),
                Route(LEASES, self._serve_leases, methods=["GET", "POST"]),
                Route(LEASES + "/{name}", self._serve_leases, methods=["GET", "PUT", "DELETE"]),
                *(Route(path, self._serve_collection) for path in self.collections),
                Route(f"{CLUSTER_POLICIES}/{{name}}/status", self._apply_status, methods=["PATCH"]),
            ]
        )
        config = uvicorn.Config(
            app,
            ssl_certfile=directory / "server.crt",
            ssl_keyfile=directory / "key",
            log_level="critical",
            lifespan="off",
            loop="asyncio",  # uvloop leaves transports open at its end
            timeout_graceful_shutdown=5,
            timeout_keep_alive=90,  # as kube-apiserver
        )
        self._server = _Server(config)
        self._thread = threading.Thread(target=self._server.run, args=([listener],))

    def __enter__(self) -> Self:
        self._thread.start()
        until_sync(lambda: self._server.started, "the API server runs")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.abort_watches()
        self._server.should_exit = True
        self._thread.join(20)
        self._listener.close()

    @property
    def environ(self) -> dict[str, str]:
        """The variables that a kubelet gives a pod."""
        return {
            "KUBERNETES_SERVICE_HOST": self.host,
            "KUBERNETES_SERVICE_PORT": str(self.port),
            "KUBERNETES_SERVICE_ACCOUNT": str(self.account),
        }

    def renew_token(self, text: str) -> None:
        """Accept another token from now on; the pod's file is for the test to write."""
        self.token = text

    def _write_account(self, intermediate: bool) -> None:
        root, authority, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))
        issuer = ("root", root) if intermediate else ("ca", authority)
        is_ca = x509.BasicConstraints(ca=True, path_length=0)
        address = x509.SubjectAlternativeName([x509.IPAddress(ip_address(self.host))])
        self.account.mkdir(parents=True, exist_ok=True)
        (self.account / "ca.crt").write_bytes(_certificate(("ca", authority), issuer, is_ca))
        (self.account / "server.crt").write_bytes(
            _certificate(("server", key), ("ca", authority), address)
        )
        (self.account / "key").write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        (self.account / "token").write_text(f"{self.token}\n")
        (self.account / "namespace").write_text("kube-system")

    # --- what a test changes ---------------------------------------------------------------------

    def add_node(self, name: str, address: str = "", uid: str = "", **status: Any) -> None:
        """Add a Node, or replace one."""
        with self._lock:
            kind = "MODIFIED" if name in self.nodes else "ADDED"
            addresses = [{"type": "Hostname", "address": name}]
            addresses += [{"type": "InternalIP", "address": address}] if address else []
            self.nodes[name] = {
                "metadata": {"name": name, "uid": uid or f"uid-of-{name}"},
                "status": {"addresses": addresses, **status},
            }
            self._change(kind, self.nodes[name])

    def beat(self, name: str) -> None:
        """Update a Node as its kubelet's heartbeat does, in fields that do not matter."""
        with self._lock:
            self.nodes[name]["metadata"].setdefault("annotations", {})["beat"] = str(self.revision)
            self._change("MODIFIED", self.nodes[name])

    def annotate(self, name: str, annotations: dict[str, str]) -> None:
        """Replace the annotations of a Node."""
        with self._lock:
            self.nodes[name]["metadata"]["annotations"] = annotations
            self._change("MODIFIED", self.nodes[name])

    def annotation(self, name: str, key: str) -> str:
        """Return an annotation of a Node, "" without."""
        with self._lock:
            return str(self.nodes[name]["metadata"].get("annotations", {}).get(key, ""))

    def delete_node(self, name: str) -> None:
        """Delete a Node."""
        with self._lock:
            self._change("DELETED", self.nodes.pop(name))

    def condition(self, name: str, kind: str = "NetworkUnavailable") -> str:
        """Status of a Node's condition, "" without."""
        with self._lock:
            found = self.nodes[name]["status"].get("conditions", [])
            return next((str(one["status"]) for one in found if one["type"] == kind), "")

    def forget_changes(self) -> None:
        """Compact the history of changes, as a server does after some minutes."""
        with self._lock:
            self.oldest = self.revision + 1
            self._changes.clear()

    def abort_watches(self) -> None:
        """Abort all watches without an error event."""
        self._generation += 1
        for each in self.collections.values():
            each.generation += 1

    def restore(self, nodes: dict[str, Object], revision: int) -> None:
        """Restart from a backup."""
        with self._lock:
            self.nodes, self.revision = copy.deepcopy(nodes), revision
            self._changes.clear()
            self.oldest = 0
        self.abort_watches()

    def back_up(self) -> Callable[[], None]:
        """Take a snapshot of etcd; return the function that restores it, with its revisions."""
        with self._lock:
            nodes, config_map = copy.deepcopy((self.nodes, self.map))
            revision = self.revision
        saved = [(each, dict(each.objects), each.revision) for each in self.collections.values()]

        def restore() -> None:
            for each, objects, version in saved:
                each.restore(dict(objects), version)
            self.map = copy.deepcopy(config_map)
            self.restore(nodes, revision)

        return restore

    def annotations(self) -> dict[str, str]:
        """Return the ConfigMap's."""
        with self._lock:
            found = (self.map or {}).get("metadata", {}).get("annotations", {})
            return dict(found)

    def _change(self, kind: str, node: Object) -> None:
        self.revision += 1
        node["metadata"]["resourceVersion"] = str(self.revision)
        self._changes.append((self.revision, kind, copy.deepcopy(node)))

    # --- what is served --------------------------------------------------------------------------

    async def _check(self, request: Request) -> Response | None:
        """Return the injected or the authentication error, if any."""
        self.requests.append((request.method, request.url.path))
        self.ports.add(request.client.port if request.client else 0)
        while self.is_silent:  # noqa: ASYNC110  it is another thread's
            await asyncio.sleep(_POLL_S)
        if self.delay_s:
            await asyncio.sleep(self.delay_s)
        if self.refuses:
            return _status(self.refuses, "injected failure")
        if request.headers.get("authorization") != f"Bearer {self.token}":
            return _status(401, "Unauthorized")
        return None

    async def _list_nodes(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        query = dict(request.query_params)
        self.queries.append(query)
        if query.get("watch") == "true":
            return self._watch(query)
        if (refusal := too_large(request, self.revision)) is not None:
            return refusal
        with self._lock:
            names = sorted(self.nodes)
            first, _, version = query.get("continue", "").partition("@")
            if version and int(version) < self.oldest:
                return _status(410, "The provided continue parameter is too old")
            names = [name for name in names if name >= first]
            limit = int(query.get("limit", len(names) or 1))
            rest = names[limit:]
            meta = {"resourceVersion": version or str(self.revision)}
            if rest:
                meta["continue"] = f"{rest[0]}@{version or self.revision}"
            items = [copy.deepcopy(self.nodes[name]) for name in names[:limit]]
        return listed(request, meta, items)

    def _watch(self, query: dict[str, str]) -> Response:
        since = int(query["resourceVersion"])
        if since < self.oldest:
            return _status(410, "too old resource version")
        end = time.monotonic() + float(query.get("timeoutSeconds", math.inf))
        stream = self._stream(since, self._generation, end)
        return StreamingResponse(stream, media_type="application/json")

    async def _stream(self, since: int, generation: int, end: float) -> AsyncIterator[bytes]:
        last = now = time.monotonic()
        while generation == self._generation and now < end:
            if self.watches_lag:
                await asyncio.sleep(_POLL_S)
                continue
            with self._lock:
                found = [change for change in self._changes if change[0] > since]
                if found and since < self.oldest:
                    yield _line("ERROR", {"code": 410, "message": "too old"})
                    return
            for revision, kind, node in found:
                since = revision
                yield _line(kind, node)
            now = time.monotonic()
            if (now - last > self.bookmarks_s or now >= end) and since <= self.revision:
                last = now
                meta = {"resourceVersion": str(self.revision)}
                yield _line("BOOKMARK", {"kind": "Node", "metadata": meta})
            await asyncio.sleep(_POLL_S)

    async def _patch_status(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        assert request.headers["content-type"] == "application/strategic-merge-patch+json"
        body = json.loads(await request.body())
        with self._lock:
            node = self.nodes.get(request.path_params["name"])
            if node is None:
                return _status(404, "no such node")
            if request.query_params.get("dryRun"):
                return JSONResponse(node)
            given = {one["type"]: one for one in node["status"].get("conditions", [])}
            given |= {one["type"]: one for one in body.get("status", {}).get("conditions", [])}
            if "metadata" in body:
                merged = node["metadata"].get("annotations", {}) | body["metadata"]["annotations"]
                node["metadata"]["annotations"] = {
                    key: text for key, text in merged.items() if text
                }
            node["status"]["conditions"] = list(given.values())
            self._change("MODIFIED", node)
            return JSONResponse(node)

    async def _one_map(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        body = json.loads(await request.body()) if request.method == "PATCH" else None
        with self._lock:
            if self.map is None:
                return _status(404, 'configmaps "weave-net" not found')
            if body is None:
                return JSONResponse(self.map)
            assert request.headers["content-type"] == "application/merge-patch+json"
            meta = self.map["metadata"]
            if body["metadata"]["resourceVersion"] != meta["resourceVersion"]:
                return _status(409, "the object has been modified")
            changes = meta.get("annotations", {}) | body["metadata"]["annotations"]
            meta["annotations"] = {
                key: value for key, value in changes.items() if value is not None
            }
            self.revision += 1
            meta["resourceVersion"] = str(self.revision)
            return JSONResponse(self.map)

    async def _create_map(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        body = json.loads(await request.body())
        with self._lock:
            if self.map is not None:
                return _status(409, "already exists")
            self.revision += 1
            body["metadata"]["resourceVersion"] = str(self.revision)
            self.map = body
            return JSONResponse(body, 201)

    async def _serve_collection(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        if request.url.path == CLUSTER_POLICIES and "v1alpha2" not in (self.policy_versions or ()):
            return _status(404, "the server could not find the requested resource")
        collection = self.collections[re.sub("/namespaces/[^/]+(?=/[pn])", "", request.url.path)]
        while collection.is_slow and "watch" not in request.query_params:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        return collection.serve(request)

    async def _serve_leases(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        if self.forbids_leases:
            return _status(403, "leases.coordination.k8s.io is forbidden")
        if request.method == "GET" and not request.path_params:
            return self.collections[LEASES].serve(request)
        return await serve_lease(self.collections[LEASES], request)

    async def _one_node(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        with self._lock:
            node = self.nodes.get(request.path_params["name"])
            return _status(404, "no such node") if node is None else JSONResponse(node)

    async def _list_daemon_pods(self, request: Request) -> Response:
        if "labelSelector" not in request.query_params:
            request.path_params["namespace"] = "kube-system"
            return await self._serve_collection(request)
        node = request.query_params.get("fieldSelector", "").partition("spec.nodeName=")[2]
        found = [pod for pod in self.daemon_pods if node in ("", pod["spec"]["nodeName"])]
        return await self._check(request) or JSONResponse({"items": found})

    async def _one_set(self, request: Request) -> Response:
        found = JSONResponse(self.daemon_set) if self.daemon_set else _status(404, "not found")
        return await self._check(request) or found

    async def _review_access(self, request: Request) -> Response:
        asked = json.loads(await request.body())["spec"]["resourceAttributes"]
        allowed = f"{asked['verb']} {asked['resource']}" not in self.denied
        return await self._check(request) or JSONResponse({"status": {"allowed": allowed}}, 201)

    async def _discover(self, request: Request) -> Response:
        """Serve the group, which has AdminNetworkPolicies too, or one of its versions."""
        if (refusal := await self._check(request)) is not None:
            return refusal
        served = dict.fromkeys(self.policy_versions or (), "clusternetworkpolicies")
        served["v1alpha1"] = "adminnetworkpolicies"
        if version := request.path_params.get("version"):
            return JSONResponse({"resources": [{"name": served.get(version, "")}]})
        return JSONResponse({"versions": [{"version": each} for each in served]})

    async def _watch_definition(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal

        async def lines(generation: int, end: float) -> AsyncIterator[bytes]:
            known = None
            while generation == self._generation and time.monotonic() < end:
                if (versions := self.policy_versions) != known:
                    kind = (
                        "ADDED" if known is None else "DELETED" if versions is None else "MODIFIED"
                    )
                    yield _line(kind, {"spec": {"versions": (known := versions)}})
                await asyncio.sleep(_POLL_S)

        # without bookmarks, as for a quiet collection; a short watch ends sooner than asked
        end = time.monotonic() + (0.1 if "timeoutSeconds" in request.query_params else 1800)
        return StreamingResponse(lines(self._generation, end), media_type="application/json")

    async def _apply_status(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        assert request.headers["content-type"] == "application/apply-patch+yaml"
        assert request.query_params["fieldManager"] == "weft"
        body = json.loads(await request.body())
        policies = self.collections[CLUSTER_POLICIES]
        found = policies.objects[request.path_params["name"]]
        policies.put(found | {"status": body["status"]})
        return JSONResponse({})

    async def _create_event(self, request: Request) -> Response:
        if (refusal := await self._check(request)) is not None:
            return refusal
        self.events.append(json.loads(await request.body()))
        return JSONResponse({}, 201)


def _certificate(
    subject: tuple[str, ec.EllipticCurvePrivateKey],
    issuer: tuple[str, ec.EllipticCurvePrivateKey],
    extension: x509.ExtensionType,
) -> bytes:
    """Issue a certificate without key identifiers, like those of older clusters."""
    now = dt.datetime.now(dt.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name.from_rfc4514_string(f"CN={subject[0]}"))
        .issuer_name(x509.Name.from_rfc4514_string(f"CN={issuer[0]}"))
        .public_key(subject[1].public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(days=1))
        .not_valid_after(now + dt.timedelta(days=1))
        .add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        .sign(issuer[1], hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )


def _status(code: int, message: str) -> Response:
    return JSONResponse({"kind": "Status", "code": code, "message": message}, code)


def _line(kind: str, node: Object) -> bytes:
    return json.dumps({"type": kind, "object": node}).encode() + b"\n"
