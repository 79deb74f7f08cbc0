"""Connects a command to its cluster."""

from __future__ import annotations

import argparse
import sys
from contextlib import AbstractAsyncContextManager

import orch
from orch_cli.errors import format_error


def connect(
    arguments: argparse.Namespace, on_notice: orch.NoticeHandler | None = None
) -> AbstractAsyncContextManager[orch.Client]:
    """Connects to the cluster that ``--host`` and ``--stale`` select. Notices go to standard error by default."""
    return orch.connect(arguments.host, stale=arguments.stale, on_notice=on_notice or print_notice)


def print_notice(notice: orch.Notice) -> None:
    """Prints a notice to standard error."""
    end = "\r\n" if sys.stderr.isatty() else "\n"  # `orch exec` puts the terminal in raw mode
    print(format_error(*notice), end=end, file=sys.stderr)
