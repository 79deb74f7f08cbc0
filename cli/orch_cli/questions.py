"""Confirmation prompts before a command deletes data or grants privileges, and ``--yes`` to skip them.

``--force`` never skips a prompt. It only overrides a safety check.
"""

import argparse
import signal
import sys

from orch_cli.errors import CliError


def add_yes_option(parser: argparse.ArgumentParser, action: str) -> None:
    """Adds ``--yes``, which skips the confirmation prompt before `action`, such as "deleting volumes"."""
    parser.add_argument("-y", "--yes", action="store_true", help=f"do not ask before {action}")


def can_ask() -> bool:
    """Returns whether there is a terminal on which to ask a question."""
    return bool(sys.stdin and sys.stdin.isatty() and sys.stderr.isatty())


def ask(question: str, what: str, why: str, flags: str = "--yes") -> bool:
    """Asks a question on the terminal, and returns whether the answer is yes.

    Args:
        question: the question, without "[y/N]".
        what: what fails if there is no terminal, such as "nothing was removed".
        why: why the command has to ask.
        flags: the flags that skip the question.

    Raises:
        CliError: there is no terminal.
    """
    if not can_ask():
        raise CliError(what, why, f"there is no terminal to ask for confirmation; to confirm, add {flags}")
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    # Use the default SIGINT handler, because the event loop's would act on Ctrl-C only after the answer.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return sys.stdin.readline().strip().lower() in ("y", "yes")
    finally:
        signal.signal(signal.SIGINT, handler)
