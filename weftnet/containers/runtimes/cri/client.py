"""A gRPC client for the CRI service that a runtime offers on a Unix socket.

gRPC is slow to import, so import this module only if there is a socket to connect to.

Ref: kubernetes/cri-api, pkg/apis/runtime/v1/api.proto, service RuntimeService.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import quote

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.containers.runtimes.cri.pods import (
    Pod,
    choose,
    netns_path,
    on_host_network,
    read_containers,
    read_pods,
)

# Without this setting, gRPC would print its own errors among those of the command.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

import grpc
from google.protobuf.message import DecodeError

from weftnet.base.errors import WeftError
from weftnet.containers.runtimes.cri.messages import MESSAGES, Fields, declare

SERVICE: Final = "/runtime.v1.RuntimeService/"
TIMEOUT_S: Final = 5.0
#: Longest response; a kubelet has the same limit, which is enough for thousands of containers.
RESPONSE_LEN_MAX: Final = 16 << 20

_OPTIONS: Final = (
    ("grpc.enable_http_proxy", 0),
    # otherwise a new channel shares a failed connection and fails without another try
    ("grpc.use_local_subchannel_pool", 1),
    # the default is the socket's path, which Go's servers refuse because it is not a host name
    ("grpc.default_authority", "localhost"),
    ("grpc.max_receive_message_length", RESPONSE_LEN_MAX),
)


class CriError(WeftError):
    """A failed request to a runtime, or an invalid response; the message is a few words."""


class NoCriError(CriError):
    """A server that does not speak the CRI, and so has no pods."""


class CriClient:
    """A connection to the runtime at ``socket``. Use it as a context manager, which closes it.

    ``messages`` declares the messages that :meth:`call` can send and receive. Each call takes at
    most ``timeout_s``, including the time to connect.
    """

    def __init__(
        self,
        socket: Path,
        *,
        timeout_s: float = TIMEOUT_S,
        messages: Mapping[str, Fields] = MESSAGES,
    ) -> None:
        self._timeout_s = timeout_s
        self._messages = declare(messages)
        self._channel = grpc.insecure_channel(f"unix:{quote(str(socket))}", options=_OPTIONS)

    def call(self, method: str, **values: Any) -> Any:
        """Call ``method`` with these values as the request's fields; return the response.

        Raises:
            CriError: there is no response, or it is invalid.
        """
        request = self._messages[f"{method}Request"](**values)
        unary = self._channel.unary_unary(SERVICE + method)
        try:
            response = unary(request.SerializeToString(), timeout=self._timeout_s)
            return self._messages[f"{method}Response"].FromString(response)
        except grpc.RpcError as err:
            absent = err.code() is grpc.StatusCode.UNIMPLEMENTED
            raise (NoCriError if absent else CriError)(self._reason(err.code())) from err
        except DecodeError as err:
            raise CriError("invalid response") from err

    def _reason(self, code: grpc.StatusCode) -> str:
        known = {
            grpc.StatusCode.DEADLINE_EXCEEDED: f"no response in {self._timeout_s:g} s",
            grpc.StatusCode.UNAVAILABLE: "not responding",
            grpc.StatusCode.UNIMPLEMENTED: "does not serve the CRI",
            grpc.StatusCode.RESOURCE_EXHAUSTED: "response too long",
        }
        return known.get(code, f"error {code.name}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()


class FoundPod(msgspec.Struct, frozen=True):
    """A pod and the path to its network namespace.

    The path is "" if the pod does not run, or if the runtime does not give the path.
    """

    pod: Pod
    netns: str


def find_pod(socket: Path, name: str, *, timeout_s: float = TIMEOUT_S) -> FoundPod | None:
    """Find a pod by its name or id at the runtime behind ``socket``; return None if there is none.

    This makes at most three requests, each of which takes at most ``timeout_s``.

    Raises:
        CriError: the runtime does not respond, or its response is invalid.
        ConfigError: several pods match the name, or the pod is on the host's own network.
    """
    with CriClient(socket, timeout_s=timeout_s) as client:
        pods = read_pods(client.call("ListPodSandbox"))
        containers = read_containers(client.call("ListContainers"))
        pod = choose(name, pods, containers)
        if pod is None:
            return None
        if not pod.ready:
            return FoundPod(pod, "")
        status = client.call("PodSandboxStatus", pod_sandbox_id=pod.ident, verbose=True)
    if on_host_network(status):
        raise ConfigError(
            f'container "{name}": its pod is on the host\'s own network, which is not attached; '
            "see 'weft expose --help'"
        )
    return FoundPod(pod, netns_path(status))
