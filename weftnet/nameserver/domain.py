"""Domain converts between short names and full names in the DNS domain, by default weave.local."""

from __future__ import annotations

import dns.exception
import dns.name

from weftnet.base.errors import ConfigError
from weftnet.mesh.gossip.dns_wire import HOSTNAME, HOSTNAME_LEN_MAX
from weftnet.options.common import DEFAULT_DOMAIN


class Domain:
    """The DNS domain of the containers' names. The argument ``text`` may lack the final dot.

    Raises:
        ConfigError: ``text`` is not a valid domain name.
    """

    def __init__(self, text: str = DEFAULT_DOMAIN) -> None:
        #: The domain with a dot at its end.
        self.text = f"{text.rstrip('.')}."
        try:
            self.name = dns.name.from_text(self.text)
        except dns.exception.DNSException as err:
            raise ConfigError(f'--dns-domain: "{text}" is not a domain: {err}') from err
        if not HOSTNAME.fullmatch(self.text):
            raise ConfigError(
                f'--dns-domain: "{text}" is not a domain; take one like "{DEFAULT_DOMAIN}"'
            )

    def contains(self, full: str) -> bool:
        """Return whether a fully qualified name is in this domain."""
        return f".{full.lower()}".endswith(f".{self.text.lower()}")

    def of_container(self, name: str) -> str | None:
        """Return the full name for the name of a container; None if it is not in this domain.

        A name that ends in a dot is taken as fully qualified. To any other name the domain is
        appended, unless the name already ends in the domain.
        """
        full = f"{name.rstrip('.')}."
        if not name.endswith(".") and not self.contains(full):
            full += self.text
        return _valid(full) if self.contains(full) else None

    def of_user(self, name: str) -> str | None:
        """Return the full name for a name that a user gives; None if it is not in this domain.

        The domain is appended only to a name of a single label.
        """
        full = f"{name.rstrip('.')}."
        if full.count(".") == 1:
            full += self.text
        return _valid(full) if self.contains(full) else None

    def short(self, full: str) -> str:
        """Return a full name without this domain."""
        return full[: -len(self.text) - 1] if self.contains(full) else full


def is_hostname(full: str) -> bool:
    """Return whether a name that ends in a dot is valid."""
    return len(full) <= HOSTNAME_LEN_MAX and HOSTNAME.fullmatch(full) is not None


def _valid(full: str) -> str | None:
    return full if is_hostname(full) else None
