"""Whether the cluster defines a custom resource, whose collection was not found.

The server responds with 404 both if there is no such resource and if it is not served in the
requested version. Discovery, which every account may read, lists the versions that are served. The
definition itself (CRD) may only be watched, and a watch proves its absence only by timing out.

Source of truth: Kubernetes, "The Kubernetes API" (Discovery API) and "Versions in
CustomResourceDefinitions".
"""

from __future__ import annotations

from typing import Final, TypeVar
from urllib.parse import quote

import anyio
import msgspec

from weftnet.cluster.api import TIMEOUT_S, Api
from weftnet.cluster.errors import NOT_FOUND, ApiError

T = TypeVar("T")

_DEFINITIONS: Final = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_WATCH_S: Final = 2
#: Statuses that another attempt would get too, so they must not keep a node from starting.
_NO_EVIDENCE: Final = (403, NOT_FOUND)


class _Version(msgspec.Struct):
    version: str


class _Group(msgspec.Struct):
    versions: list[_Version] | None = None


class _Resource(msgspec.Struct):
    name: str


class _Resources(msgspec.Struct):
    resources: list[_Resource] | None = None


class _Event(msgspec.Struct):
    type: str


async def is_defined(api: Api, path: str, *, thorough: bool) -> bool:
    """Return whether the resource of the collection at ``path`` exists in any version.

    With ``thorough`` a definition that serves no version counts too, which takes some seconds.

    Raises:
        ApiError: the server gives no usable response.
    """
    group, _, plural = path.split("/")[-3:]
    for each in (await _discover(api, f"/apis/{group}", _Group)).versions or ():
        found = await _discover(api, f"/apis/{group}/{quote(each.version, safe='')}", _Resources)
        if any(resource.name == plural for resource in found.resources or ()):
            return True
    return thorough and await _has_definition(api, path)


async def new_definition(api: Api, path: str, known: bytes) -> bytes:
    """Wait for an event other than ``known`` about the definition of a custom resource.

    Raises:
        ApiError: the watch fails or ends.
    """
    async with api.watch(_DEFINITIONS, _watch_query(path)) as lines:
        async for line in lines:
            if line != known:
                return line
    raise ApiError("the API server ended the watch")


async def _discover(api: Api, path: str, kind: type[T]) -> T:
    try:
        return _decode(await api.request("GET", path), kind)
    except ApiError as err:
        if err.status not in _NO_EVIDENCE:
            raise
        return kind()


async def _has_definition(api: Api, path: str) -> bool:
    query = {**_watch_query(path), "timeoutSeconds": str(_WATCH_S)}
    try:
        with anyio.fail_after(TIMEOUT_S):
            async with api.watch(_DEFINITIONS, query) as lines:
                kinds = [_decode(line, _Event).type async for line in lines]
    except TimeoutError:
        raise ApiError("the API server did not end a watch in time") from None
    except ApiError as err:
        if err.status not in _NO_EVIDENCE:
            raise
        return False
    if "ERROR" in kinds:
        raise ApiError("the API server ended the watch")
    return bool(kinds) and kinds[-1] != "DELETED"


def _watch_query(path: str) -> dict[str, str]:
    group, _, plural = path.split("/")[-3:]
    return {"watch": "true", "fieldSelector": f"metadata.name={plural}.{group}"}


def _decode(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as err:
        raise ApiError(f"the API server's response cannot be parsed: {err}") from err
