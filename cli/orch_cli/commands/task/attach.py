"""``orch attach``: a task's own output, input and signals."""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from orch_cli.verbs import Verb

if TYPE_CHECKING:
    from orch_cli.containers.keys import DetachKeys
    from orch_cli.containers.stream import TaskStream
    from orch_proto.node_pb2 import AttachedStreams


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("target", metavar="SERVICE|TASK", help="a service (its first task), web.2, or a task's id")
    parser.add_argument("--no-stdin", action="store_true", help="listen only, also where the task reads its input")
    parser.add_argument("--detach-keys", default="ctrl-p,ctrl-q", metavar="KEYS", help="keys that leave a terminal")
    parser.add_argument(
        "--sig-proxy",
        action="store_true",
        help="send signals such as Ctrl-C to the task's program; by default Ctrl-C only leaves",
    )


class _Visit:
    """What this side does once it is known which streams the task has."""

    def __init__(self, stream: TaskStream, keys: DetachKeys, stack: ExitStack) -> None:
        self._stream = stream
        self._keys = keys
        self._stack = stack
        self.typing: asyncio.Task[None] | None = None

    def begin(self, streams: AttachedStreams) -> None:
        """Sends what is typed, if the task reads; as it is typed, if it has a terminal."""
        from orch_cli.containers.session import send_size, type_input
        from orch_cli.containers.terminal import on_resize, raw_terminal
        from orch_proto.node_pb2 import RelayInput

        if streams.terminal and os.isatty(0):
            self._stack.enter_context(on_resize(lambda: send_size(self._stream)))
            if streams.stdin:
                self._stack.enter_context(raw_terminal(0))
        if streams.stdin:
            # Docker's way: the end of what one has to say ends the visit, and leaves the task's input open.
            keys = self._keys if streams.terminal else None
            self.typing = asyncio.create_task(type_input(self._stream, keys, RelayInput(detach=True)))


async def _run(arguments: argparse.Namespace) -> int:
    from orch_cli.connection import control
    from orch_cli.containers.keys import DetachKeys, parse_keys
    from orch_cli.containers.session import show
    from orch_cli.containers.stream import task_stream
    from orch_cli.containers.terminal import passing_signals, terminal_size
    from orch_proto.control_pb2 import ExecStart
    from orch_proto.node_pb2 import AttachCall, RelayCall, RelayInput

    keys = DetachKeys(parse_keys(arguments.detach_keys))
    rows, columns = terminal_size()
    call = RelayCall(attach=AttachCall(rows=rows, columns=columns, no_stdin=arguments.no_stdin))
    start = ExecStart(target=arguments.target, task_call=call)
    async with control(arguments.host) as stub, task_stream(stub, start, f"attach to {arguments.target}") as stream:
        with ExitStack() as stack:
            if arguments.sig_proxy:
                stack.enter_context(passing_signals(lambda number: stream.send_now(RelayInput(signal=number))))
            visit = _Visit(stream, keys, stack)
            try:
                return await show(stream, visit.begin)
            finally:
                if visit.typing is not None:
                    visit.typing.cancel()
                    await asyncio.wait({visit.typing})


VERBS: Final[Mapping[str, Verb]] = {"attach": Verb(_configure, _run)}
