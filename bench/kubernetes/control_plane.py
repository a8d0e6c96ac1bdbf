"""A real etcd and kube-apiserver on a lab host, without controllers, for a simulated cluster.

The benchmark writes objects directly into etcd. The API server reads them as if another API server
had written them. Creating 150,000 pods through the API would take most of an hour.
"""

from __future__ import annotations

import http.client
from collections.abc import Iterable
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Final

import anyio
import msgspec

from bench.kubernetes.objects import Entry
from tests.lab.kubernetes import programs
from tests.lab.kubernetes.settings import ADMINISTRATOR, API_PORT, Accounts
from tests.waiting import until
from weftnet.base.errors import WeftError
from weftnet.lab.host import Host
from weftnet.lab.process import Completed

_ETCD_PORT: Final = 2379
#: etcd takes 128 operations and 1.5 MiB in a transaction.
_BATCH: Final = 100
_START_S: Final = 900.0


def write(entries: Iterable[Entry]) -> None:
    """Write to the etcd of this thread's network namespace. Blocks.

    Raises:
        WeftError: etcd refuses.
    """
    operations = (
        {"requestPut": {"key": key.encode(), "value": value.encode()}}
        if value
        else {"requestDeleteRange": {"key": key.encode()}}
        for key, value in entries
    )
    with closing(http.client.HTTPConnection("127.0.0.1", _ETCD_PORT, timeout=60)) as etcd:
        while batch := list(islice(operations, _BATCH)):
            etcd.request("POST", "/v3/kv/txn", msgspec.json.encode({"success": batch}))
            response = etcd.getresponse()
            body = response.read()
            if response.status != http.HTTPStatus.OK:
                raise WeftError(f"etcd: {body[:300]!r}")


async def start(host: Host, directory: Path, entries: Iterable[Entry]) -> dict[str, str]:
    """Start both with these objects; return the variables of a pod with the manifest's account."""
    env = programs.environment()
    host.spawn(
        *("etcd", f"--data-dir={directory}/etcd", "--unsafe-no-fsync", "--log-level=error"),
        *(f"--quota-backend-bytes={8 << 30}", "--snapshot-count=100"),
        "--snapshot-catchup-entries=10",
        env=env,
    )

    async def listens() -> bool:
        return bool((await host.run("ss", "-Hlt", f"sport = {_ETCD_PORT}")).stdout)

    await until(listens, "etcd listens", timeout_s=_START_S)
    await anyio.to_thread.run_sync(host.call, lambda: write(entries))
    accounts, certificate = Accounts(()), directory / "apiserver.crt"
    (directory / "tokens.csv").write_text(accounts.token_file())
    config = accounts.kubeconfig(ADMINISTRATOR, host.address, str(certificate))
    (directory / "admin.conf").write_text(config)
    await host.run("openssl", "genrsa", "-out", f"{directory}/key", "2048")
    server = host.spawn(
        *("kube-apiserver", f"--etcd-servers=http://127.0.0.1:{_ETCD_PORT}"),
        *(f"--advertise-address={host.address}", f"--secure-port={API_PORT}"),
        *(f"--cert-dir={directory}", f"--token-auth-file={directory}/tokens.csv"),
        "--service-cluster-ip-range=10.96.0.0/16",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={directory}/key",
        f"--service-account-signing-key-file={directory}/key",
        "--authorization-mode=RBAC",
        env=env | {"GOMEMLIMIT": "13GiB"},
    )

    async def kubectl(*words: str, check: bool = True) -> Completed:
        argv = ("kubectl", f"--kubeconfig={directory}/admin.conf", *words)
        return await host.run(*argv, check=check, env=env, timeout_s=_START_S)

    async def is_ready() -> bool:
        if server.returncode is not None:
            raise WeftError(server.describe())
        # a list with a selector is refused until the server has read all pods
        for path in (
            "/readyz",
            "/api/v1/pods?resourceVersion=0&fieldSelector=spec.nodeName%3Dnone",
        ):
            if (await kubectl("get", "--raw", path, check=False)).returncode:
                return False
        return True

    await until(is_ready, "the API server is ready", timeout_s=_START_S, poll_s=2)
    await kubectl("apply", f"--filename={programs.MANIFEST}")
    token = await kubectl("--namespace=kube-system", "create", "token", "weave-net")
    (directory / "token").write_text(token.stdout)
    (directory / "ca.crt").symlink_to(certificate)
    return {
        "KUBERNETES_SERVICE_HOST": host.address,
        "KUBERNETES_SERVICE_PORT": str(API_PORT),
        "KUBERNETES_SERVICE_ACCOUNT": str(directory),
    }
