"""Env files give the values that Compose gives."""

import pytest

from support.compose.loading import container


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("a#b", "a#b"),
        ("#fff", "#fff"),
        ("#a #b", "#a"),
        (" #a", ""),
        (r'"a#\"b\""#c', 'a#"b"'),
        (r"'a#\'b\''#c", "a#'b'"),
        ('"a\nb"', "a\nb"),
        ("${X:-${Y:-1}}", "1"),
    ],
)
def test_quotes_comments_and_defaults(written: str, value: str) -> None:
    """Escaped quotes, line breaks and nested defaults do not end a value early."""
    assert container("env_file: e", files={"e": f"A={written}"}).env == [f"A={value}"]


def test_variables_come_from_earlier_files_and_the_service() -> None:
    """The precedence is the project, the service's environment, the file itself, and earlier files."""
    files = {"one": "A=1\nB=1\nC=1\nD=1", "two": "B=2\nC=2\nD=2\nZ=$A$B$C$D"}
    found = container("env_file: [one, two]\nenvironment: {C: 3, D: 3}", files=files, env={"D": "4"})
    assert found.env[-1] == "Z=1234"


def test_unset_bare_name_keeps_an_earlier_value() -> None:
    """A name without a value does not erase what an earlier file set."""
    assert container("env_file: [one, two]", files={"one": "A=1", "two": "A"}).env == ["A=1"]
