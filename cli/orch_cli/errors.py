"""Errors and exit statuses of the command line.

CliError          a failure with a message and an exit status
└── UsageError    invalid arguments: status 125 for an unknown flag, as in Docker, otherwise 1

``main`` prints these in the same format as the client's errors.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from orch_support.errors import ExplainedError

EXIT_OK = 0
EXIT_ERROR = 1
EXIT_TIMEOUT = 2
EXIT_ROLLED_BACK = 3
EXIT_UNPLACEABLE = 4
EXIT_UNREACHABLE = 5
EXIT_UNKNOWN_FLAG = 125
EXIT_PLAN_ERROR = 255

#: Separates the lines of an error's advice, and indents them as `format_error` indents the first.
NEXT_LINE = "\n      "


class CliError(ExplainedError):
    """An error that ends a command.

    Args:
        what: what failed.
        why: the reason, unless it is obvious from ``what``.
        advice: what the user can do about it.
        status: the exit status.
    """

    def __init__(self, what: str, why: str = "", advice: str = "", *, status: int = EXIT_ERROR) -> None:
        super().__init__(what, why, advice)
        self.status = status


class UsageError(CliError):
    """Raised when the arguments are invalid."""


def format_error(what: str, why: str = "", advice: str = "", *, label: str = "orch") -> str:
    """Formats an error with the failure and its reason on the first line, and the advice on the second."""
    first = f"{label}: {what}: {why}" if why else f"{label}: {what}"
    return f"{first}{NEXT_LINE}{advice}" if advice else first


def print_error(error: ExplainedError) -> None:
    """Prints an error to standard error."""
    note(format_error(error.what, error.why, error.advice))


def note(text: str) -> None:
    """Prints a message to standard error."""
    print(text, file=sys.stderr)


def warn(*warnings: object) -> None:
    """Prints each warning to standard error."""
    for warning in warnings:
        note(f"warning: {warning}")


@contextmanager
def path_errors(action: str) -> Iterator[None]:
    """Converts an `OSError` in the block to a `CliError` with the message "cannot ACTION"."""
    try:
        yield
    except OSError as error:
        raise CliError(f"cannot {action}", error.strerror or str(error), "check the path") from error
