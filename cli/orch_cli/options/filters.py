"""The ``--filter`` option of lists and prunes."""

from __future__ import annotations

import argparse

from orch_cli.errors import UsageError
from orch_docker.filters import FilterKeys, Filters
from orch_proto.control_pb2 import Filter
from orch_proto.node_pb2 import PruneFilter


def add_filter_option(parser: argparse.ArgumentParser, keys: FilterKeys) -> None:
    """Adds ``-f`` and ``--filter`` to a list. `read_filters` returns their values."""
    _add(parser, keys, ("-f", "--filter"), "show only what matches")


def add_prune_filter_option(parser: argparse.ArgumentParser, keys: FilterKeys) -> None:
    """Adds ``--filter`` to a prune, where Docker gives it no short form. `read_prune_filter` returns its values."""
    _add(parser, keys, ("--filter",), "remove only what matches")


def _add(parser: argparse.ArgumentParser, keys: FilterKeys, flags: tuple[str, ...], effect: str) -> None:
    text = f"{effect} (repeatable); the keys are {', '.join(sorted(keys))}"
    parser.add_argument(*flags, metavar="KEY=VALUE", action="append", default=[], help=text)
    parser.set_defaults(filter_keys=keys)


def read_filters(arguments: argparse.Namespace, keys: FilterKeys | None = None) -> Filters:
    """Returns a command's filters. They may have the `keys`, by default those that its help lists.

    Raises:
        UsageError: a filter lacks its value.
        InvalidFilterError: a key or a value is unknown.
    """
    values: dict[str, list[str]] = {}
    for text in arguments.filter:
        key, _, value = text.partition("=")
        # An empty value often comes from an unset variable, and would select everything.
        if not value:
            raise UsageError(f"invalid filter {text!r}", "it has no value", "use KEY=VALUE")
        values.setdefault(key, []).append(value)
    return Filters(values, keys or arguments.filter_keys)


def read_prune_filter(arguments: argparse.Namespace) -> PruneFilter | None:
    """Returns the conditions of a prune, or None if it has none. Raises the errors of `read_filters`."""
    return read_filters(arguments).prune_filter() if arguments.filter else None


def take_for_manager(filters: Filters, *keys: str) -> list[Filter]:
    """Removes some keys from `filters`, and returns them as filters for the manager to apply."""
    return [Filter(key=key, values=values) for key in keys if (values := filters.pop(key))]
