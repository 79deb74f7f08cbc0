"""Untrusted text cannot control the terminal."""

import io
import json
from argparse import Namespace
from pathlib import Path

import pytest
import yaml

from orch_cli.commands.logs import LineWriter
from orch_cli.main import main
from orch_cli.output.escaping import EscapingStream, escape, redraw
from orch_cli.output.listing import table_lines
from orch_proto.node_pb2 import LogLine

HOSTILE = "é\x1b]0;title\x07\x9b2J\r\x08\x7f"


def test_errors_escape_text_from_stack_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Control characters in an error are visible and have no effect."""
    (tmp_path / "s.yml").write_text(json.dumps({"services": {"a": {"image": f"${{UNSET:?{HOSTILE}}}"}}}))
    assert main(["stack", "config", "-c", str(tmp_path / "s.yml")]) == 1
    shown = capsys.readouterr().err
    assert "\\u001b]0;title" in shown
    assert shown.replace("\n", "").isprintable()


@pytest.mark.parametrize("value", [HOSTILE, "a\x85b"])
def test_json_and_yaml_keep_their_values(value: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Programs that parse the output read the original text."""
    assert json.loads(escape(json.dumps(value, ensure_ascii=False))) == value
    (tmp_path / "s.yml").write_text(json.dumps({"services": {"a": {"image": "a", "labels": {"l": value}}}}))
    assert main(["stack", "config", "-c", str(tmp_path / "s.yml")]) == 0
    assert yaml.safe_load(capsys.readouterr().out)["services"]["a"]["labels"]["l"] == value


def test_a_cell_cannot_forge_a_row() -> None:
    """Line feeds in a table are escaped."""
    assert table_lines(["A"], [["x\ny"]]) == ["A", "x\\u000ay"]


def test_progress_displays_keep_only_their_own_sequences() -> None:
    """A redraw moves the cursor, and the text that it draws does not."""
    screen = io.StringIO()
    redraw(EscapingStream(screen), 1, ["\x1b[9A"])
    assert screen.getvalue() == "\x1b[1A\x1b[2K\\u001b[9A\n\x1b[J"


def test_logs_on_a_terminal_keep_only_colours() -> None:
    """Sequences are escaped even when a container splits them across writes."""
    screen = io.BytesIO()
    writer = LineWriter(screen, Namespace(raw=False, timestamps=False, no_task_ids=True), colour=True)
    for part in (b"\x1b[31mred", b"\xc2", b"\x9b2J\x1b]52;\n"):
        writer.write(LogLine(stream="stdout", line=part, node_hostname="\x07"))
    prefix, text = screen.getvalue().split(b" | ")
    assert b"\x07" not in prefix
    assert text == b"\x1b[31mred\x1b[0m\\u009b2J\\u001b]52;\n\x1b[0m"
