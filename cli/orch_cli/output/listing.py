"""Prints lists of objects according to ``--format`` and ``--quiet``."""

import argparse
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TextIO

from orch_cli.options.filters import add_filter_option
from orch_cli.output.escaping import escape_line
from orch_cli.output.template import Template
from orch_docker.filters import FilterKeys


@dataclass(frozen=True, slots=True)
class Column[T]:
    """A column in the output of a list command: its header, and how to get its text from an item."""

    #: Its name in templates and JSON.
    field: str
    header: str
    value: Callable[[T], str]
    #: Shortens the value for display. It is not applied with ``--no-trunc``.
    shorten: Callable[[str], str] = str


@dataclass(frozen=True)
class Listing[T]:
    """The definition of a list command's output: its default columns, optional columns and ``-q`` field."""

    #: The columns of the default table.
    columns: tuple[Column[T], ...]
    #: The field that ``--quiet`` prints.
    quiet: str
    #: Additional columns, available to ``--format``.
    extra: tuple[Column[T], ...] = ()

    def headers(self) -> dict[str, str]:
        """Returns the table header of every column, including the extra columns, by field name."""
        return {column.field: column.header for column in self.columns + self.extra}

    def row(self, item: T, *, no_trunc: bool = False) -> dict[str, str]:
        """Converts an item to a row, which maps the field name of every column to its text.

        Long values are shortened unless `no_trunc` is set.
        """
        row = {}
        for column in self.columns + self.extra:
            value = column.value(item)
            row[column.field] = value if no_trunc else column.shorten(value)
        return row

    def rows(self, items: Iterable[T], *, no_trunc: bool = False) -> list[dict[str, str]]:
        """Converts each item to a row, which maps the field name of every column to its text."""
        return [self.row(item, no_trunc=no_trunc) for item in items]

    def select(self, *fields: str) -> tuple[Column[T], ...]:
        """Returns the columns with the given field names, for building another listing of the same rows."""
        by_field = {column.field: column for column in self.columns + self.extra}
        return tuple(by_field[field] for field in fields)

    def also_showing(self, field: str) -> Listing[T]:
        """Returns a copy of this listing in which the extra column `field` is appended to the default table."""
        return replace(self, columns=self.columns + self.select(field))


def add_list_options(
    parser: argparse.ArgumentParser, *, quiet: str = "IDs", no_trunc: bool = False, filters: FilterKeys | None = None
) -> None:
    """Adds the common options of list commands: ``--format`` and ``--quiet``.

    Args:
        parser: the command's parser.
        quiet: what ``--quiet`` prints, such as "names", for the help text.
        no_trunc: whether to add ``--no-trunc``.
        filters: the valid keys of ``--filter``, or None for no such option.
    """
    parser.add_argument(
        "--format",
        metavar="FORMAT",
        default="table",
        help='table (default), json, or a Go template, such as "{{.Name}}" or "table {{.Name}}"',
    )
    parser.add_argument("-q", "--quiet", action="store_true", help=f"print only {quiet}")
    if no_trunc:
        parser.add_argument("--no-trunc", action="store_true", help="do not truncate IDs, errors or other long values")
    if filters:
        add_filter_option(parser, filters)


def print_listing[T](
    listing: Listing[T], rows: Sequence[Mapping[str, str]], arguments: argparse.Namespace, stream: TextIO | None = None
) -> None:
    """Prints the rows of a list command as a table, JSON lines or a template, according to ``--format``.

    With ``--quiet``, only one field of each row is printed. A table without rows still has its header.

    Raises:
        UsageError: the format is invalid.
    """
    style = arguments.format
    headers = listing.headers()
    if getattr(arguments, "quiet", False):
        lines = [escape_line(row[listing.quiet]) for row in rows]
    elif style == "table":
        columns = {column.field: column.header for column in listing.columns}
        lines = table_lines([*columns.values()], [[row[field] for field in columns] for row in rows])
    elif style == "json":
        fields = sorted(headers)
        lines = [json.dumps({key: row[key] for key in fields if key in row}, ensure_ascii=False) for row in rows]
    else:
        lines = _templated_lines(style, headers, rows)
    for line in lines:
        print(line, file=stream)


def _templated_lines(style: str, headers: Mapping[str, str], rows: Sequence[Mapping[str, str]]) -> list[str]:
    is_table = style.startswith(("table ", "table{"))
    text = style.removeprefix("table").strip() if is_table else style
    template = Template(text.replace(r"\t", "\t").replace(r"\n", "\n"))
    lines = [template.render(row, dict.fromkeys(headers, "")) for row in rows]
    if is_table:
        cells = [line.split("\t") for line in (template.render(headers, header=True), *lines)]
        width = max(map(len, cells))
        header, *body = (row + [""] * (width - len(row)) for row in cells)
        lines = table_lines(header, body)
    return lines


def table_lines(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Formats a table as lines with aligned columns."""
    rows = [[escape_line(cell) for cell in cells] for cells in rows]
    widths = [max(map(len, cells)) for cells in zip(headers, *rows, strict=True)]
    return [
        "   ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)).rstrip()
        for cells in (headers, *rows)
    ]


def short_id(identifier: str, *, full: bool = False) -> str:
    """Shortens an ID to twelve characters, unless ``full`` is set."""
    return identifier if full else identifier.removeprefix("sha256:")[:12]


def truncate(text: str, length: int) -> str:
    """Truncates text to ``length`` characters, ending it with an ellipsis."""
    return text if len(text) <= length else text[: length - 1] + "…"


def truncated_to(length: int) -> Callable[[str], str]:
    """Returns a function that truncates text to `length` characters, for use as `Column.shorten`."""
    return lambda text: truncate(text, length)


def flag_text(value: object) -> str:
    """Formats a value's truthiness as ``true`` or ``false``, for a table cell."""
    return "true" if value else "false"


def labels_text(labels: Mapping[str, str]) -> str:
    """Formats labels as ``a=1,b=2``."""
    return ",".join(f"{name}={value}" for name, value in sorted(labels.items()))
