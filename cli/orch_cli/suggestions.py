"""Finds the command that a user meant by an unknown one."""

from __future__ import annotations

from collections.abc import Sequence

from orch_cli.errors import EXIT_ERROR, EXIT_UNKNOWN_FLAG, UsageError
from orch_cli.substitutes import SUBSTITUTES
from orch_support.text import did_you_mean


def unknown_command(group: str, words: Sequence[str], known: Sequence[str]) -> UsageError:
    """Returns the error for an unknown command, with advice on what to type instead.

    Args:
        group: the canonical name of the group in which the command was looked up, or "" for the top level.
        words: the unknown word and the rest of the command line.
        known: the names that are valid in place of the unknown word.
    """
    where = f"orch {group}".strip()
    advice = _substitute([*group.split(), *words]) or did_you_mean(words[0], known) or f"see `{where} --help`"
    if words[0].startswith("-"):
        return UsageError(f"flag {words[0]!r} is unknown", "", advice, status=EXIT_UNKNOWN_FLAG)
    command = f"{group} {words[0]}".strip()
    return UsageError(f"command {command!r} is unknown", "", advice, status=EXIT_ERROR)


def _substitute(words: Sequence[str]) -> str:
    """Returns the advice in `SUBSTITUTES` for the longest beginning of a command line, or ""."""
    beginnings = (" ".join(words[:length]) for length in range(len(words), 0, -1))
    return next((SUBSTITUTES[beginning] for beginning in beginnings if beginning in SUBSTITUTES), "")
