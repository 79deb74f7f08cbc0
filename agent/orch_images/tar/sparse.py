"""Sparse files in tar archives (GNU tar manual, appendix "Sparse Formats")."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from orch_images.errors import ArchiveRefused

_DIGITS_MAX = 19


@dataclass(frozen=True, slots=True)
class Extent:
    """A part of a file that the archive stores. Everything between extents is a hole."""

    offset: int
    size: int


def checked_extents(numbers: Sequence[int], *, file_bytes: int, stored_bytes: int) -> tuple[Extent, ...]:
    """Validates a sparse file's map of alternating offsets and sizes, and returns its non-empty extents.

    Raises:
        ArchiveRefused: the extents overlap, exceed the file, or do not add up to the stored data.
    """
    if len(numbers) % 2:
        raise _invalid("an offset has no size")
    extents = tuple(map(Extent, numbers[::2], numbers[1::2], strict=True))
    end = 0
    for extent in extents:
        if extent.offset < end or extent.offset + extent.size > file_bytes:
            raise _invalid("its extents overlap or exceed the file")
        end = extent.offset + extent.size
    if sum(extent.size for extent in extents) != stored_bytes:
        raise _invalid("it does not match the stored data")
    return tuple(extent for extent in extents if extent.size)


def parse_pax_map(text: bytes) -> list[int]:
    """Parses a sparse file's map in pax format 0.0 or 0.1 into a list of alternating offsets and sizes.

    Raises:
        ArchiveRefused: the comma-separated map is malformed.
    """
    return [_decimal(field) for field in text.split(b",")] if text else []


def read_inline_map(next_block: Callable[[], bytes]) -> list[int]:
    """Reads a sparse file's map in pax format 1.0, and returns a list of alternating offsets and sizes.

    The map precedes the file's data, and consists of a count followed by one number per line.

    Raises:
        ArchiveRefused: the map is malformed.
    """
    lines: list[bytes] = []
    partial = b""
    while not lines or len(lines) <= 2 * _decimal(lines[0]):
        *complete, partial = (partial + next_block()).split(b"\n")
        lines += complete
    return [_decimal(line) for line in lines[1 : 1 + 2 * _decimal(lines[0])]]


def _decimal(field: bytes) -> int:
    if not field.isdigit() or len(field) > _DIGITS_MAX:
        raise _invalid("a field is not a number")
    return int(field)


def _invalid(reason: str) -> ArchiveRefused:
    return ArchiveRefused(f"the map of a sparse file in the archive is invalid: {reason}", "create the archive again")
