"""OCI command-line parsing, and the lightweight JSON and value helpers."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_runtime.oci.cli.options import COMMANDS, InvalidUsageError, parse, usage
from orch_runtime.values import read_json, replace, value, write_json

_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


def test_flags_are_parsed_like_runc_and_crun() -> None:
    """Values follow a flag or `=`, short flags can be combined, and the arguments of `exec` are not parsed."""
    argv = [
        "--root=/r",
        "--log-format",
        "json",
        "exec",
        "-dt",
        "--env=A=b",
        "-e",
        "C",
        "-u7:8",
        "id",
        "ls",
        "-t",
    ]
    arguments = parse(argv)
    assert (arguments.command, arguments.root, arguments.log_format) == ("exec", "/r", "json")
    assert (arguments.detach, arguments.tty, arguments.env, arguments.user) == (True, True, ("A=b", "C"), "7:8")
    assert (arguments.id, arguments.args) == ("id", ["ls", "-t"])
    assert parse(["kill", "c", "KILL", "--all"]).all
    assert parse(["kill", "c"]).signal == ""
    assert parse(["update", "--memory-swap", "-1", "c"]).memory_swap == -1
    assert not parse(["delete", "--force=false", "c"]).force


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ([], "missing command"),
        (["fly"], "unknown command 'fly'"),
        (["checkpoint", "--help"], "is not supported by this runtime"),
        (["state"], "id is missing"),
        (["state", "a", "b"], "unexpected argument 'b'"),
        (["run", "--bundle"], "--bundle needs a value"),
        (["run", "--preserve-fds", "x", "a"], "'x' is not a number"),
        (["run", "-z", "a"], "unknown flag -z"),
        (["list", "--format", "xml"], "--format must be table or json"),
    ],
)
def test_usage_errors(words: list[str], reason: str) -> None:
    """An invalid command line is rejected with a specific message."""
    with pytest.raises(InvalidUsageError, match=reason):
        parse(words)


def test_every_command_has_a_help_text() -> None:
    """`--help` names each flag of each command."""
    for name, (_, _, flags) in COMMANDS.items():
        assert all(f"--{flag[0]}" in usage(name) for flag in flags)
        assert name in usage("")


@given(_JSON)
def test_json_round_trip(document: object) -> None:
    """The output matches the standard library's and parses back to the same value."""
    assert write_json(document) == json.dumps(document)
    assert write_json(document, "  ") == json.dumps(document, indent=2)
    assert read_json(write_json(document)) == document


@given(st.text(alphabet='{}[]",:0123456789.eE+-truefalsn\\u \n', max_size=20))
def test_invalid_json_is_rejected(text: str) -> None:
    """The parser accepts and rejects the same input as the standard library."""
    try:
        expected = json.loads(text)
    except ValueError:
        with pytest.raises(ValueError, match=r"."):
            read_json(text)
    else:
        assert repr(read_json(text)) == repr(expected)


def test_values_are_frozen() -> None:
    """A value takes its fields by position or name, compares by them and cannot be changed."""

    @value
    class Point:
        x: int
        y: int = 2

    point = Point(1)
    assert (point, replace(point, y=3)) == (Point(1, 2), Point(x=1, y=3))
    with pytest.raises(AttributeError, match="is read-only"):
        point.x = 5  # type: ignore[misc]
    with pytest.raises(TypeError, match="has the fields x, y"):
        Point(1, z=2)  # type: ignore[call-arg]
