"""``orch logs``: prints the output of services and tasks, collected from all nodes that run them."""

import argparse
import codecs
import os
import sys
from contextlib import aclosing
from typing import BinaryIO, Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.options.values import parse_time_range
from orch_cli.output.escaping import escape, escape_except_colours, escape_line
from orch_cli.output.listing import short_id
from orch_cli.output.services import note_without_tasks
from orch_docker.documents import timestamp
from orch_proto.node_pb2 import LogLine
from orch_support.text import is_decimal

_COLOURS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("targets", metavar="SERVICE|TASK", nargs="*", help="names, IDs or ID prefixes")
    parser.add_argument("--stack", default="", metavar="NAME", help="show all services of a stack")
    parser.add_argument("-f", "--follow", action="store_true", help="follow the log output")
    parser.add_argument(
        "-n", "--tail", default="all", metavar="LINES", help="number of lines to show from the end (default: all)"
    )
    parser.add_argument(
        "--since", default="", metavar="TIME", help="show lines since this time (2026-01-31T12:00:00Z or 10m)"
    )
    parser.add_argument(
        "--until", default="", metavar="TIME", help="show lines before this time, and stop following then"
    )
    parser.add_argument("--grep", default="", metavar="TEXT", help="show only lines that contain this fixed text")
    parser.add_argument("-i", "--ignore-case", action="store_true", help="with --grep, match A to Z in either case")
    parser.add_argument("-t", "--timestamps", action="store_true", help="show timestamps")
    parser.add_argument("--raw", action="store_true", help="print the exact bytes, without a prefix")
    parser.add_argument("--no-task-ids", action="store_true", help="omit task IDs from the prefix")
    parser.add_argument("--no-trunc", action="store_true", help="show IDs in full")


def parse_tail(text: str) -> int:
    """Parses ``--tail`` into a line count, or -1 for ``all``.

    Raises:
        UsageError: the value is invalid.
    """
    if text == "all":
        return -1
    if is_decimal(text):
        return int(text)
    raise UsageError(
        f"invalid --tail {text!r}", "expected a number of lines or all", "use --tail 20, or --stack NAME for a stack"
    )


async def _run(arguments: argparse.Namespace) -> int:
    """Runs ``orch logs``: streams the logs of the named services, tasks or stack to stdout and stderr."""
    if bool(arguments.targets) == bool(arguments.stack):
        raise UsageError(
            "cannot show logs", "specify either services and tasks, or --stack", "for example: `orch logs NAME`"
        )
    if arguments.ignore_case and not arguments.grep:
        raise UsageError("cannot show logs", "--ignore-case needs a text to search for", "add --grep TEXT")
    tail = parse_tail(arguments.tail)
    since, until = parse_time_range(arguments.since, arguments.until, "cannot show logs")
    out, err = (LineWriter(stream.buffer, arguments, colour=stream.isatty()) for stream in (sys.stdout, sys.stderr))
    # On a terminal or with 2>&1, both streams share one writer, because a line of one stream can interrupt a line of
    # the other.
    if _is_same_file(sys.stdout.buffer, sys.stderr.buffer):
        err = out
    try:
        async with connect(arguments) as cluster:
            batches = cluster.tasks.log_batches(
                *arguments.targets,
                stack=arguments.stack,
                follow=arguments.follow,
                tail=tail,
                since_unix_ms=since,
                until_unix_ms=until,
                grep=arguments.grep,
                ignore_case=arguments.ignore_case,
            )
            is_empty = True
            async with aclosing(batches):
                async for batch in batches:
                    is_empty = is_empty and not batch
                    for line in batch:
                        writer = out if line.stream == "stdout" else err
                        writer.write(line)
                    sys.stdout.flush()
                    sys.stderr.flush()
            if is_empty and arguments.targets:
                named = await cluster.services.list(name=arguments.targets)
                note_without_tasks(service for service in named if service.spec.annotations.name in arguments.targets)
    finally:
        out.end_line()
        err.end_line()
    return EXIT_OK


def _is_same_file(first: BinaryIO, second: BinaryIO) -> bool:
    try:
        return os.path.sameopenfile(first.fileno(), second.fileno())
    except OSError:
        return False


class LineWriter:
    """Writes containers' log lines to a binary file, each with a prefix that names its task.

    A line that arrives in several parts is prefixed only once. The output is copied byte for byte, except on a
    terminal, where control characters other than colours are escaped unless ``--raw`` is given.
    """

    def __init__(self, file: BinaryIO, arguments: argparse.Namespace, *, colour: bool) -> None:
        self._file = file
        self._arguments = arguments
        self._colour = colour
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
        #: The (task ID, stream) whose last line has no newline yet, or None if the output is at the start of a line.
        self._unfinished: tuple[str, str] | None = None

    def write(self, line: LogLine) -> None:
        """Writes a log entry: a container's line, a part of such a line, or a notice from orch itself."""
        source = (line.task_id, line.stream)
        if source != self._unfinished:
            self.end_line()
            self._file.write(self._heading(line).encode())
        data = escape(line.line.decode(errors="replace") + "\n").encode() if line.stream == "orch" else line.line
        if self._colour and not self._arguments.raw:
            self._file.write(escape_except_colours(self._decoder.decode(data)).encode())
        else:
            self._file.write(data)
        self._unfinished = None if data.endswith(b"\n") else source

    def end_line(self) -> None:
        """Writes a newline if the last log line is incomplete, unless lines have no prefix or timestamp."""
        has_headings = self._arguments.timestamps or not self._arguments.raw
        if self._unfinished and has_headings:
            self._file.write(b"\n")
        self._unfinished = None

    def _heading(self, line: LogLine) -> str:
        if line.stream == "orch":
            return "orch: "
        stamp = f"{timestamp(line.timestamp_unix_ns)} " if self._arguments.timestamps else ""
        return stamp if self._arguments.raw else f"{stamp}{_prefix(line, self._arguments, colour=self._colour)} | "


def _prefix(line: LogLine, arguments: argparse.Namespace, *, colour: bool) -> str:
    name = f"{line.service_name}.{line.slot or line.node_id}"
    task = "" if arguments.no_task_ids else f".{short_id(line.task_id, full=arguments.no_trunc)}"
    text = escape_line(f"{name}{task}@{line.node_hostname or line.node_id}")
    if not colour:
        return text
    # The colour is derived from the service and slot, so that it is the same on every line.
    code = _COLOURS[sum(name.encode()) % len(_COLOURS)]
    return f"\x1b[{code}m{text}\x1b[0m"


LOGS: Final = CommandHandler(_configure, _run)
