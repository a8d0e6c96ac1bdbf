"""The table of close reasons."""

from weftnet.mesh.connection.close_reason import POLICIES, CloseReason


def test_every_reason_has_a_policy() -> None:
    assert set(POLICIES) == set(CloseReason)
