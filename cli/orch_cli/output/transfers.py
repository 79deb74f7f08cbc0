"""Shows the progress of image and volume transfers."""

import asyncio
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TextIO

from orch import TransferProgress
from orch_cli.errors import format_error, note
from orch_cli.output.escaping import redraw
from orch_cli.output.listing import truncate
from orch_cli.output.pace import next_line_s
from orch_cli.output.units import format_ago, format_elapsed, format_size, format_time
from orch_model.enums import enum_word
from orch_model.volumes.copies import export_command
from orch_proto.node_pb2 import Progress, TransferredVolume

_UNITS: Final = ((10**9, "GB"), (10**6, "MB"), (10**3, "kB"))
_PREPOSITIONS: Final = {
    Progress.PHASE_PUSHING: "to",
    Progress.PHASE_COPYING: "to",
    Progress.PHASE_VERIFYING: "on",
    Progress.PHASE_RESTORING: "on",
}
_BAR_WIDTH: Final = 20


def phase_name(transfer: Progress) -> str:
    """Returns a transfer's phase as a verb such as ``pulling``, or ``transferring`` if it is unknown.

    A newer node may report a phase that this client does not know.
    """
    if not transfer.phase or transfer.phase not in Progress.Phase.values():
        return "transferring"
    return enum_word(Progress.Phase, transfer.phase)


def describe_transfer(transfer: Progress) -> str:
    """Describes a transfer's progress, such as ``pulling image from node-1, 120 of 416 MB``."""
    text = f"{phase_name(transfer)} {_subject(transfer)}"
    if transfer.peer and transfer.phase != Progress.PHASE_COMPRESSING:
        text += f" {_PREPOSITIONS.get(transfer.phase, 'from')} {transfer.peer}"
    if not transfer.total_bytes:
        return f"{text}, {format_size(transfer.done_bytes)}" if _is_data(transfer) and transfer.done_bytes else text
    scale, unit = _unit_for(transfer.total_bytes)
    done = "" if transfer.phase == Progress.PHASE_UNPACKING else f"{transfer.done_bytes // scale} of "
    return f"{text}, {done}{transfer.total_bytes // scale} {unit}"


def _subject(transfer: Progress) -> str:
    if _is_data(transfer):
        return transfer.volume or f"the {transfer.repository}"
    return f"layer {transfer.layer}" if transfer.layer else "image"


def _is_data(transfer: Progress) -> bool:
    """Returns whether a transfer moves a volume or a backup, rather than pulling or pushing an image."""
    return bool(transfer.volume or transfer.repository)


def _unit_for(size_bytes: int) -> tuple[int, str]:
    """Returns (bytes per unit, unit name) for the largest unit in which the size has at least two digits."""
    for scale, unit in _UNITS:
        if size_bytes >= 10 * scale:
            return scale, unit
    return 1, "B"


class TransferDisplay:
    """Shows the progress of image, volume and backup transfers: messages and byte counts.

    On a terminal, it redraws one line of byte counts per node. Otherwise, it prints byte counts only occasionally, with
    one rate limit for all nodes.

    Args:
        stream: the output stream.
        quiet: whether to suppress all output.
        logs: whether to print byte counts if the stream is not a terminal.
    """

    def __init__(self, stream: TextIO, *, quiet: bool = False, logs: bool = True) -> None:
        self._logs = logs
        self._stream = stream
        self._quiet = quiet
        self._started_s = time.monotonic()
        self._lines: dict[str, str] = {}
        self._drawn = 0
        self._logged_s = 0.0
        #: The operation whose progress this is, if the leader has started one.
        self.operation_id = ""

    def show(self, progress: TransferProgress) -> None:
        """Shows a transfer's progress report, which contains byte counts, a message or a node's error."""
        if progress.is_last:
            self.finish(progress.node)
        if progress.operation_id:
            self.operation_id = progress.operation_id
        elif progress.counts is not None:
            self.update(progress.counts, progress.node)
        elif error := progress.error:
            self.message(format_error(f"node {progress.node}: {error.what}", error.why, error.advice))
        elif progress.message:
            if not progress.node:
                self._lines.pop("", None)  # A new message means that the step with the byte counts has ended.
            self.message(progress.message)

    def message(self, text: str) -> None:
        """Prints a message that stays on the screen, above the progress lines that are redrawn."""
        self._write(text.rstrip("\n") + "\n")

    def update(self, transfer: Progress, node: str = "") -> None:
        """Shows the latest byte counts of a transfer. `node` distinguishes concurrent transfers."""
        elapsed_s = time.monotonic() - self._started_s
        line = f"{node}{': ' if node else ''}{describe_transfer(transfer)} ({format_elapsed(elapsed_s)})"
        if self._stream.isatty():
            if _is_data(transfer) and transfer.total_bytes:
                bar = "=" * (_BAR_WIDTH * transfer.done_bytes // transfer.total_bytes)
                line = f"[{bar:{_BAR_WIDTH}}] {line}"
            self._lines[node] = line
            self._write("")
            return
        if self._logs and elapsed_s >= next_line_s(self._logged_s):
            self._logged_s = elapsed_s
            self.message(line)

    def finish(self, node: str = "") -> None:
        """Removes the line of a transfer that has ended."""
        if self._lines.pop(node, None):
            self._write("")

    def _write(self, text: str) -> None:
        if self._quiet:
            return
        width = max(shutil.get_terminal_size().columns - 1, 20)
        if self._drawn:
            redraw(self._stream, self._drawn, ())
        self._stream.write(text + "".join(f"{truncate(line, width)}\n" for line in self._lines.values()))
        self._stream.flush()
        self._drawn = len(self._lines)


@contextmanager
def transfer_display(*, quiet: bool = False, logs: bool = True) -> Iterator[Callable[[TransferProgress], None]]:
    """Yields a callback that shows a transfer's progress on standard error, and erases its line at the end.

    If Ctrl-C ends the block while the leader runs an operation, it says how to follow or cancel that operation.
    """
    display = TransferDisplay(sys.stderr, quiet=quiet, logs=logs)
    try:
        yield display.show
    except asyncio.CancelledError, KeyboardInterrupt:
        display.finish()
        if display.operation_id:
            note("The operation continues in the background.")
            note(f"  To follow it: orch operation wait {display.operation_id}")
            note(f"  To cancel it: orch operation cancel {display.operation_id}")
        raise
    finally:
        display.finish()


def print_volumes(verb: str, volumes: Iterable[TransferredVolume], *, may_have_diverged: bool = False) -> None:
    """Prints where each volume was moved or imported to, and how to remove its old copy.

    `may_have_diverged` adds a note that the old copy may have newer data.
    """
    for volume in volumes:
        print(f"{verb} {volume.name} to {volume.target} ({format_size(volume.size_bytes)}).", flush=True)
        if volume.source and may_have_diverged:
            save = export_command(volume.name, volume.source)
            note(f"The copy on {volume.source} may have newer data. To save it when that node is up: {save}")
        _print_old_copies(volume)


def _print_old_copies(volume: TransferredVolume) -> None:
    if volume.is_source_standby:
        note(f"Its standby is now on {volume.source}.")
    elif volume.source:
        note(f"The old copy stays until you run: orch volume rm --node {volume.source} {volume.name}")
    if volume.kept_as:
        note(f"The data that {volume.target} had under that name is kept in {volume.kept_as}.")


def print_failed_over(volumes: Iterable[TransferredVolume], *, may_lose_writes: bool) -> None:
    """Prints the result of a failover: each volume's new node, and the time that its data is from.

    With `may_lose_writes`, it also says how to save any later writes from the old node.
    """
    for volume in volumes:
        if not volume.backup_time_unix_ms:
            print_volumes("Moved", [volume])
            continue
        moment = format_time(volume.backup_time_unix_ms)
        print(f"Failed over {volume.name} to {volume.target}, with the data as of {moment}.", flush=True)
        if volume.source and may_lose_writes:
            save = export_command(volume.name, volume.source)
            note(f"Any later writes are in the copy on {volume.source}. To save it when that node is up: {save}")
        _print_old_copies(volume)


def print_restored(volumes: Sequence[TransferredVolume]) -> None:
    """Prints the result of a volume restore: each volume's node, and the time of its backup.

    It also says where the data from before the restore is kept, and how to return to it or delete it.
    """
    for volume in volumes:
        moment = f"{format_time(volume.backup_time_unix_ms)}, {format_ago(volume.backup_time_unix_ms).lower()}"
        size = format_size(volume.size_bytes)
        print(f"Restored {volume.name} on {volume.target} ({size}) as it was at {moment}.", flush=True)
        if volume.source:
            _print_kept(volume.name, volume.name, volume.source)
        if volume.kept_as:
            _print_kept(volume.name, volume.kept_as, volume.target)
    if sum(bool(volume.source or volume.kept_as) for volume in volumes) > 1:
        note("These volumes belong together. Run orch stack stop before you go back, and orch stack start afterwards.")


def _print_kept(restored: str, kept: str, node: str) -> None:
    note(f"The earlier data is kept in {kept} on {node}.")
    note(f"  To go back to it: orch volume export --from {node} {kept} | orch volume import --force {restored}")
    note(f"  To delete it:     orch volume rm --node {node} {kept}")
