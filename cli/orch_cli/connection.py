"""Connects a command to its cluster, and applies it to several objects."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager

import orch
from orch_cli.errors import EXIT_ERROR, EXIT_OK, format_error, print_error

#: Scripts that send raw requests to the control API import it under this name.
control = orch.connect_control


def connect(
    arguments: argparse.Namespace, on_notice: orch.NoticeHandler | None = None
) -> AbstractAsyncContextManager[orch.Client]:
    """Connects to the cluster that ``--host`` and ``--stale`` select. Notices go to standard error by default."""
    return orch.connect(arguments.host, stale=arguments.stale, on_notice=on_notice or print_notice)


def print_notice(notice: orch.Notice) -> None:
    """Prints a notice to standard error."""
    end = "\r\n" if sys.stderr.isatty() else "\n"  # `orch exec` puts the terminal in raw mode
    print(format_error(notice.headline, notice.why, notice.advice), end=end, file=sys.stderr)


async def for_each(references: Sequence[str], work: Callable[[str], Awaitable[None]]) -> int:
    """Runs ``work`` for every reference, printing errors as they occur. Returns `EXIT_ERROR` if any failed."""
    status = EXIT_OK
    for reference in references:
        try:
            await work(reference)
        except orch.OrchError as error:
            print_error(error)
            status = EXIT_ERROR
    return status


async def apply_to_references(
    work: Callable[[orch.Client, str], Awaitable[object]], arguments: argparse.Namespace
) -> int:
    """Connects, and runs `work` for each of ``references`` like `for_each`. Prints those that succeed."""
    async with connect(arguments) as cluster:

        async def apply(reference: str) -> None:
            await work(cluster, reference)
            print(reference, flush=True)

        return await for_each(arguments.references, apply)
