"""Forwards input and output between the user and a process in a task."""

import os
import signal
import sys
from contextlib import ExitStack, aclosing

from orch import Process
from orch_cli.terminal import handling_signals, raw_terminal, standard_input, terminal_size, write_output
from orch_support.detach_keys import DetachKeys


async def forward_streams(process: Process, keys: DetachKeys, *, detach_at_end: bool = False) -> int | None:
    """Forwards the user's standard streams to and from a remote process, until it exits or is detached.

    If both sides have a terminal, the local terminal is put in raw mode, except on Windows.

    Args:
        process: the remote process.
        keys: the key sequence that detaches, which applies only if the process has a terminal.
        detach_at_end: at the end of input, detach instead of closing the input of the process.

    Returns:
        The exit code, or None after detaching.
    """
    with ExitStack() as stack:
        both_have_terminals = process.has_terminal and os.isatty(0)
        if both_have_terminals and sys.platform != "win32":
            stack.enter_context(handling_signals(lambda _: process.resize(*terminal_size()), signal.SIGWINCH))
            if process.has_stdin:
                stack.enter_context(raw_terminal(0))
        if process.has_stdin:
            process.feed(_forward_input(process, keys, detach_at_end=detach_at_end))
        async for chunk in process.output():
            write_output(chunk.stdout, chunk.stderr)
    return process.exit_code


async def _forward_input(process: Process, keys: DetachKeys, *, detach_at_end: bool) -> None:
    is_detached = False
    async with aclosing(standard_input()) as chunks:
        async for typed in chunks:
            data, is_detached = keys.feed(typed) if process.has_terminal else (typed, False)
            await process.write(data)
            if is_detached:
                break
    if is_detached or detach_at_end:
        process.detach()
    else:
        await process.close_input()
