"""Tests of the node's changes to a container's /etc/hosts."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from weftnet.base.errors import ConfigError, PlatformError
from weftnet.containers.persistent.hosts_file import (
    HostsOptions,
    open_hosts,
    parse_extra,
    rewritten,
)
from weftnet.host.files import HostFiles

OPTIONS = HostsOptions(("shop.example", "shop"), ("db:10.2.1.3",))


def test_own_names_move_and_others_stay() -> None:
    text = "127.0.0.1\tlocalhost\n10.88.0.2\tshop web\n"
    assert rewritten(text, "ethwe", OPTIONS, ["10.32.0.2"]).splitlines() == [
        "10.32.0.2\tshop.example shop\t# weft ethwe",
        "10.2.1.3\tdb\t# weft ethwe",
        "127.0.0.1\tlocalhost",
        "# weft ethwe: 10.88.0.2\tshop web",
        "10.88.0.2\tweb\t# weft ethwe",
    ]


def test_any_file_is_changed_once_and_can_be_restored() -> None:
    rng = random.Random(1)
    pieces = ("shop", "SHOP", "web", "::1", "10.0.0.1", " ", "\t", "\n", "\r", "#", "\x85", "\0")
    for _ in range(3000):
        text = "".join(rng.choices(pieces, k=rng.randrange(20))) + "\n"
        once = rewritten(text, "ethwe", OPTIONS, ["10.32.0.2"])
        assert rewritten(once, "ethwe", OPTIONS, ["10.32.0.2"]) == once
        assert rewritten(once, "ethwe", HostsOptions(), []) == text


def test_further_names() -> None:
    assert parse_extra("db:fd00::1") == parse_extra("db=[fd00::1]") == ("db", "fd00::1")
    for text in ("db", "db:", ":10.0.0.1", "a b:10.0.0.1", "db:10.0.0.1\n", "db:fe80::1%a\nb"):
        with pytest.raises(ConfigError, match="is not NAME:ADDRESS"):
            parse_extra(text)
    later = HostsOptions(extra=("db=10.2.1.4",)).after(OPTIONS)
    assert later == HostsOptions(OPTIONS.own_names, ("db=10.2.1.4",))


@pytest.mark.parametrize("link", ["etc", "etc/hosts"])
def test_links_of_the_container_are_not_followed(tmp_path: Path, link: str) -> None:
    (tmp_path / "elsewhere/etc").mkdir(parents=True)
    (tmp_path / "elsewhere/etc/hosts").touch()
    inside = tmp_path / "7/root" / link
    inside.parent.mkdir(parents=True)
    inside.symlink_to(tmp_path / "elsewhere" / link)
    with pytest.raises(PlatformError), open_hosts(HostFiles(proc=str(tmp_path)), 7, ""):
        pass
