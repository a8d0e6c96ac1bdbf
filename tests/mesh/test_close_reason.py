"""Tests that the table of close reasons has a policy for every reason."""

from weftnet.mesh.connection.close_reason import POLICIES, CloseReason


def test_every_reason_has_a_policy() -> None:
    assert set(POLICIES) == set(CloseReason)
