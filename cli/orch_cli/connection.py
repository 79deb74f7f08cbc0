"""Helpers for commands: connecting to the cluster, and running an operation on several named objects."""

import argparse
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager

import orch
from orch_cli.errors import EXIT_ERROR, EXIT_OK, format_error, print_error

#: An alias for scripts that send raw requests to the control API, which import it under this name.
control = orch.connect_control


def connect(
    arguments: argparse.Namespace, on_notice: orch.NoticeHandler | None = None
) -> AbstractAsyncContextManager[orch.Client]:
    """Returns a context manager that connects to the cluster selected by ``--host`` and ``--stale``.

    The client's notices go to `on_notice`, or by default to standard error.
    """
    return orch.connect(arguments.host, stale=arguments.stale, on_notice=on_notice or print_notice)


def print_notice(notice: orch.Notice) -> None:
    """Prints a notice from the client library to standard error, in the format of an error message."""
    end = "\r\n" if sys.stderr.isatty() else "\n"  # The terminal may be in raw mode, as during `orch exec`.
    print(format_error(notice.headline, notice.why, notice.advice), end=end, file=sys.stderr)


async def for_each(references: Sequence[str], work: Callable[[str], Awaitable[None]]) -> int:
    """Calls `work` for each object name or ID in turn, and returns the command's exit status.

    An `OrchError` is printed, and does not stop the loop. The status is `EXIT_ERROR` if any call failed.
    """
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
    """Connects to the cluster, and calls `work` for each name or ID in ``arguments.references``.

    It prints each reference that succeeds, and prints errors without stopping. Returns `EXIT_ERROR` if any call failed,
    or else `EXIT_OK`.
    """
    async with connect(arguments) as cluster:

        async def apply(reference: str) -> None:
            await work(cluster, reference)
            print(reference, flush=True)

        return await for_each(arguments.references, apply)
