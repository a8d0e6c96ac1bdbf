"""The requests of Docker's remote driver protocol, with the fields that the driver reads.

Ref: moby, daemon/libnetwork/drivers/remote/api and ipams/remote/api.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final

import msgspec

from weftnet.base.errors import ConfigError

#: The two names of the driver. Weave Net's networks and the network "weave" use "weavemesh".
DRIVERS: Final = ("weave", "weavemesh")
#: Maximum time that a call waits for IPAM to be initialised, or for free addresses from other
#: peers. Docker itself would wait forever.
WAIT_S: Final = 25.0
_MAC: Final = r"\A([0-9a-f]{2}(:[0-9a-f]{2}){5})?\Z"

Id = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-z]{9,64}\Z")]
_Port = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
#: The body of a response.
Reply = dict[str, Any]


class PoolRequest(msgspec.Struct, rename="pascal"):
    """RequestPool: ``pool`` is ``--subnet``, ``sub_pool`` is ``--ip-range``."""

    pool: str = ""
    sub_pool: str = ""
    v6: bool = False
    options: dict[str, str] | None = None


class AddressRequest(msgspec.Struct, rename="pascal"):
    """RequestAddress. An empty ``address`` asks for any free address."""

    pool_id: str = msgspec.field(name="PoolID")
    address: str = ""
    options: dict[str, str] | None = None


class PoolData(msgspec.Struct, rename="pascal"):
    """A subnet of a network, as its IPAM driver has described it."""

    pool: str
    address_space: str = ""
    gateway: str | None = None
    aux_addresses: dict[str, str] | None = None


class NetworkRequest(msgspec.Struct, rename="pascal"):
    """CreateNetwork and DeleteNetwork."""

    network: Id = msgspec.field(name="NetworkID")
    options: dict[str, Any] | None = None
    ipv4: list[PoolData] | None = msgspec.field(default=None, name="IPv4Data")
    ipv6: list[PoolData] | None = msgspec.field(default=None, name="IPv6Data")

    @property
    def pools(self) -> list[PoolData]:
        """The pools of both families, IPv4 first."""
        return [*(self.ipv4 or ()), *(self.ipv6 or ())]


class EndpointInterface(msgspec.Struct, rename="pascal"):
    """The addresses that Docker has for an endpoint."""

    address: str = ""
    address6: str = msgspec.field(default="", name="AddressIPv6")
    mac_address: Annotated[str, msgspec.Meta(pattern=_MAC)] = ""


class EndpointRequest(msgspec.Struct, rename="pascal"):
    """CreateEndpoint, with ``interface``; Join, with ``sandbox_key``; Leave and DeleteEndpoint."""

    network: Id = msgspec.field(name="NetworkID")
    endpoint: Id = msgspec.field(name="EndpointID")
    interface: EndpointInterface | None = None
    sandbox_key: str = ""
    options: dict[str, Any] | None = None


class PortBinding(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """A container port to publish.

    Docker may choose any host port from ``host_port`` to ``host_port_end``. 0 means "not given".
    """

    proto: Annotated[int, msgspec.Meta(ge=0, le=0xFF)]
    port: _Port
    host_ip: str | None = msgspec.field(default="", name="HostIP")
    host_port: _Port = 0
    host_port_end: _Port = 0


class EndpointOptions(msgspec.Struct, frozen=True):
    """The options of CreateEndpoint and Join. ``sysctls`` are separated by commas."""

    ifname: Annotated[str, msgspec.Meta(pattern=r"\A[-.0-9A-Z_a-z]{0,15}\Z")] = msgspec.field(
        default="", name="com.docker.network.endpoint.ifname"
    )
    sysctls: str = msgspec.field(default="", name="com.docker.network.endpoint.sysctls")
    bindings: tuple[PortBinding, ...] | None = msgspec.field(
        default=None, name="com.docker.network.portmap"
    )


def options_of(request: EndpointRequest) -> EndpointOptions:
    """Read the options of a request. Raises ConfigError if one is invalid."""
    try:
        return msgspec.convert(request.options or {}, EndpointOptions)
    except msgspec.ValidationError as err:
        raise ConfigError(f"invalid option of the endpoint: {err}") from err


def parsed[T](kind: Callable[[str], T], text: str, what: str) -> T:
    """Parse an address or subnet. Raises ConfigError if it is invalid."""
    try:
        return kind(text)
    except ValueError as err:
        raise ConfigError(f"{what}: {err}") from err
