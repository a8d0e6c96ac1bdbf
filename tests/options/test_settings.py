"""Tests that settings are compared by meaning, not by spelling, and that no secret is shown."""

from __future__ import annotations

import pytest

from weftnet.options.settings import Settings


def settings(words: str, **variables: str) -> Settings:
    return Settings.of(words.split(), variables)


def changes(before: Settings, after: Settings) -> list[str]:
    return [" ".join(str(each).split()) for each in before.changes_to(after)]


@pytest.mark.parametrize(
    "same",
    [
        "h3 --no-dns --mtu=1400 h2",
        "--mtu 1300 --mtu 1400 --no-dns -- h2 h3",
        "-d --json --no-password --join-file token --standby --mtu 1400 --no-dns h2 h3 h2",
    ],
)
def test_spelling_order_and_options_of_one_launch_do_not_count(same: str) -> None:
    assert settings("--mtu 1400 --no-dns h2 h3").differing(settings(same, WEAVE_MTU="")) == []


def test_each_difference_is_listed() -> None:
    before = settings("--no-dns --allow-overlap 10.0.0.0/8 h2", WEAVE_MTU="1400")
    after = settings("--allow-overlap=10.0.0.0/8 --allow-overlap 0.0.0.0/1 h3", WEAVE_MTU="1300")
    assert changes(before, after) == [
        "removed: --no-dns",
        "added: --allow-overlap=0.0.0.0/1",
        "removed: peer h2",
        "added: peer h3",
        "removed: WEAVE_MTU=1400",
        "added: WEAVE_MTU=1300",
    ]


def test_a_secret_is_compared_but_neither_kept_nor_shown() -> None:
    before, after = (
        settings(f"--password {secret} --pasword={secret}", WEAVE_PASSWORD=secret, TOKEN=secret)
        for secret in ("hush1", "hush2")
    )
    assert before.differing(after) == ["--password", "--pasword", "WEAVE_PASSWORD", "TOKEN"]
    assert "hush" not in str([changes(before, after), after.variables(), after.to_environ()])
    assert Settings.from_environ(after.to_environ()) == after
