"""Compares `quick_json` with the standard `json` module."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_model.support import quick_json

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=20,
)


@given(VALUES)
def test_encoding_matches_the_standard_module(value: object) -> None:
    """Encoding matches the standard module, and both decode the result to the original value."""
    written = quick_json.dumps(value)
    assert written == json.dumps(value, separators=(",", ":")).encode()
    assert quick_json.loads(written) == json.loads(written) == value


@given(st.binary() | st.text().map(str.encode) | VALUES.map(lambda value: json.dumps(value, indent=1).encode()))
def test_decoding_matches_the_standard_module(content: bytes) -> None:
    """Any input gives the same value or the same error as the standard module."""
    try:
        expected = json.loads(content)
    except ValueError as error:
        with pytest.raises(type(error)):
            quick_json.loads(content)
    else:
        assert repr(quick_json.loads(content)) == repr(expected)


def test_unencodable_values_are_rejected() -> None:
    """Arbitrary objects, circular references and NaN raise an error."""
    cycle: list[object] = []
    cycle.append(cycle)
    for value, error in ((object(), TypeError), (cycle, ValueError), (float("nan"), ValueError)):
        with pytest.raises(error):
            quick_json.dumps(value)


def test_deep_nesting_is_rejected() -> None:
    """Excessive nesting raises the documented RecursionError."""
    with pytest.raises(RecursionError):
        quick_json.loads(b"[" * 200_000)
