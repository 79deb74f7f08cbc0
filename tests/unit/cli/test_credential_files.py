"""Env files whose values are stored, and never shown again."""

import io
from pathlib import Path

import pytest

from orch_cli.errors import UsageError
from orch_cli.options.credential_files import read_variables


def test_a_name_without_a_value_is_left_out_unless_it_is_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stored empty value would take precedence over the value of every later deploy."""
    monkeypatch.delenv("TAG", raising=False)
    monkeypatch.setenv("REGION", "north")
    (tmp_path / ".env").write_text("TAG\nREGION\nEMPTY=\n")
    assert read_variables(str(tmp_path / ".env")) == {"REGION": "north", "EMPTY": ""}


def test_a_value_that_loses_text_to_a_dollar_sign_causes_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The warning does not name the unset variable, because that is probably the rest of a password."""
    (tmp_path / ".env").write_text("A='pa$hunter2'\nB=pa$hunter2\nC=${A}${hunter2:-}\n")
    assert read_variables(str(tmp_path / ".env")) == {"A": "pa$hunter2", "B": "pa", "C": "pa$hunter2"}
    (warning,) = capsys.readouterr().err.splitlines()
    assert ".env:2: " in warning
    assert "hunter2" not in warning


def test_standard_input_must_be_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"A=\xff\n"), "utf-8", "surrogateescape"))
    with pytest.raises(UsageError, match="not a text file"):
        read_variables("-")
