"""This module reads the API server's address and credentials from a kubeconfig's current context.

Tokens and client certificates are supported. Credential plugins (``exec``, ``auth-provider``) are
not, because the node never runs a program that a file names.

Ref: Kubernetes, "kubeconfig (v1)".
"""

from __future__ import annotations

import base64
import ssl
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import yaml

from weftnet.base.errors import OptionError
from weftnet.kube_api.api import Credentials, Server

_OPTION: Final = "--members-kubeconfig"
_LEN_MAX: Final = 1 << 20


class _Cluster(msgspec.Struct, rename="kebab"):
    server: str
    certificate_authority: str = ""
    certificate_authority_data: str = ""
    tls_server_name: str = ""


class _User(msgspec.Struct, rename="kebab"):
    token: str = ""
    token_file: str = msgspec.field(name="tokenFile", default="")
    client_certificate: str = ""
    client_certificate_data: str = ""
    client_key: str = ""
    client_key_data: str = ""


class _Context(msgspec.Struct):
    cluster: str
    user: str


class _Config(msgspec.Struct, rename="kebab"):
    current_context: str = ""
    contexts: list[dict[str, Any]] | None = None
    clusters: list[dict[str, Any]] | None = None
    users: list[dict[str, Any]] | None = None


def read_kubeconfig(path: Path) -> Server:
    """Read a kubeconfig. Raises ConfigError, whose text quotes no credential."""
    try:
        with path.open("rb") as file:
            content = file.read(_LEN_MAX + 1)
        if len(content) > _LEN_MAX:
            raise ValueError(f"it is longer than {_LEN_MAX} bytes")
        document = yaml.safe_load(content.decode("utf-8-sig"))
        return _server(msgspec.convert(document, _Config), path.parent)
    except ssl.SSLError as err:
        raise OptionError(_OPTION, f"{path}: a certificate or key is not valid") from err
    except OSError as err:
        raise OptionError(_OPTION, f"cannot read {err.filename or path}: {err.strerror}") from err
    except (yaml.YAMLError, RecursionError) as err:
        mark = getattr(err, "problem_mark", None)
        where = "" if mark is None else f" in line {mark.line + 1}"
        raise OptionError(_OPTION, f"{path} is not valid YAML{where}") from None
    except (ValueError, msgspec.ValidationError) as err:
        raise OptionError(_OPTION, f"{path}: {err}") from err


def _server(config: _Config, directory: Path) -> Server:
    context = msgspec.convert(_named(config.contexts, "context", config.current_context), _Context)
    cluster = msgspec.convert(_named(config.clusters, "cluster", context.cluster), _Cluster)
    user = msgspec.convert(_named(config.users, "user", context.user), _User)

    def content(data: str, file: str) -> bytes:
        return (directory / file).read_bytes() if file and not data else base64.b64decode(data)

    url = urlsplit(cluster.server)
    if url.scheme != "https" or not url.hostname or not cluster.server.isascii():
        raise ValueError("the cluster's server is not a URL with https")
    certificate = content(user.client_certificate_data, user.client_certificate)
    if not (certificate or user.token or user.token_file):
        raise ValueError(
            "the user has neither a token nor a client certificate; plugins do not work"
        )
    if not (user.token.isascii() and user.token.strip().isprintable()):
        raise ValueError("the user's token has characters that no token has")
    credentials = Credentials(
        content(cluster.certificate_authority_data, cluster.certificate_authority).decode("ascii"),
        user.token.strip(),
        directory / user.token_file if user.token_file else None,
        certificate and certificate + b"\n" + content(user.client_key_data, user.client_key),
        cluster.tls_server_name,
    )
    server = Server(url.hostname, url.port or 443, prefix=url.path.rstrip("/"), given=credentials)
    server.tls_context()
    return server


def _named(items: list[dict[str, Any]] | None, kind: str, name: str) -> Any:
    """Return the entry called ``name``. If ``name`` is empty, return the list's only entry."""
    found = [each.get(kind) for each in items or () if name in ("", each.get("name"))]
    if len(found) != 1:
        raise ValueError(f'it has no {kind} "{name}"' if name else f"it names no current {kind}")
    return found[0]
