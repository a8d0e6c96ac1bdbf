"""Tests of the holder for a dependency that is set after its user has been constructed."""

import pytest

from weftnet.base.late import Late


@pytest.mark.parametrize("value", ["resolver", None, 0])
def test_the_value_that_was_set_is_read(value):
    late = Late("the resolver")
    late.set(value)
    assert late.get() == value


def test_a_read_before_the_wiring_names_what_is_missing():
    with pytest.raises(RuntimeError, match="the resolver was read before it was set"):
        Late("the resolver").get()


def test_a_second_value_is_refused():
    late = Late("the resolver")
    late.set(1)
    with pytest.raises(RuntimeError, match="set twice"):
        late.set(2)
    assert late.get() == 1
