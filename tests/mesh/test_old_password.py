"""Tests that any two nodes find a common password while the password is being changed."""

from __future__ import annotations

import pytest

from weftnet.base.errors import PasswordMismatchError
from weftnet.base.names import PeerName
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.intro import Intro, IntroDone

OLD, NEW = b"correct horse", b"battery staple"


def _intro(number: int, password: bytes, old: bytes | None, *, outbound: bool) -> Intro:
    features = Features(PeerName.from_int(number), f"host{number}", number, number)
    return Intro(features, outbound=outbound, password=password, old_password=old)


def _meet(one: Intro, two: Intro, step: int) -> list[IntroDone]:
    """Pass bytes between both, in pieces, until neither has any to send."""
    done: list[IntroDone] = []
    while one.has_bytes or two.has_bytes:
        for here, there in ((one, two), (two, one)):
            data = here.bytes_to_send()
            results = [there.receive(data[at : at + step]) for at in range(0, len(data), step)]
            done += [result for result in results if result is not None]
    return done


@pytest.mark.parametrize("step", [1, 50, 1000])
@pytest.mark.parametrize(
    ("one", "two", "used"),
    [
        ((OLD, None), (NEW, OLD), OLD),
        ((NEW, OLD), (OLD, None), OLD),
        ((NEW, OLD), (NEW, OLD), NEW),
        ((NEW, None), (NEW, OLD), NEW),
        ((NEW, OLD), (NEW, None), NEW),
        ((OLD, NEW), (NEW, OLD), OLD),  # by somebody who mixed them up
    ],
)
def test_one_password_in_common_is_enough(
    one: tuple[bytes, bytes | None], two: tuple[bytes, bytes | None], used: bytes, step: int
) -> None:
    done = _meet(_intro(1, *one, outbound=True), _intro(2, *two, outbound=False), step)
    assert {each.features.nick for each in done} == {"host1", "host2"}
    assert done[0].key == done[1].key
    assert done[0].transcript == done[1].transcript != b""
    for each in done:
        ours = one if each.features.nick == "host2" else two
        assert each.old_password == (ours[0] != used)


def test_another_password_is_still_refused() -> None:
    for old in (None, OLD):
        with pytest.raises(PasswordMismatchError):
            _meet(
                _intro(1, b"something else", None, outbound=True),
                _intro(2, NEW, old, outbound=False),
                1000,
            )
