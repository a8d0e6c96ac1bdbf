"""The TLS context for clients, which by default trusts the host's certificate authorities (CAs)."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

#: The host's bundle of trusted CAs: on Debian, on RHEL and Fedora, and on SUSE.
_HOST_AUTHORITIES: Final = (
    Path("/etc/ssl/certs/ca-certificates.crt"),
    Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"),
    Path("/etc/ssl/ca-bundle.pem"),
)


def client_context(*, file: Path | None = None, pem: str = "") -> ssl.SSLContext:
    """Return a context that trusts the CAs in ``file`` or ``pem``, or by default the host's CAs.

    The context trusts each of these CAs even if it is not a root, as Go and curl do. Python's
    default flags are not used: they require key identifiers, which the CAs of older Kubernetes
    clusters lack.

    Raises:
        OSError: a file cannot be read, or a certificate is not valid.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    if file is not None or pem:
        context.load_verify_locations(file, cadata=pem or None)
        return context
    context.load_default_certs()
    # The OpenSSL that Weftnet's packages bundle has no default CA file.
    if ssl.get_default_verify_paths().cafile is None:
        for path in filter(Path.exists, _HOST_AUTHORITIES):
            context.load_verify_locations(path)
    return context
