"""The options and output of ``inspect`` and other commands that describe single objects."""

import argparse
import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

from orch_cli.errors import UsageError
from orch_cli.output.objects import print_values
from orch_cli.output.template import Template

#: Default values for the optional top-level fields of Docker's documents. A template that uses any other missing field
#: is an error.
_OPTIONAL: Final = {
    **dict.fromkeys(("PreviousSpec", "UpdateStatus", "JobStatus", "JobIteration", "ManagerStatus")),
    **dict.fromkeys(("NetworksAttachments", "GenericResources")),
    "NodeID": "",
    "Slot": 0,
}


def chosen_template(text: str) -> Template | None:
    """Parses the value of ``--format`` as a Go template, or returns None for ``text`` and ``json``.

    Raises:
        UsageError: the value is not a valid template.
    """
    if text in ("text", "json"):
        return None
    if "{{" not in text:
        raise UsageError(f"invalid format {text!r}", "", "use text, json or a template such as '{{json .}}'")

    return Template(text)


def add_inspect_options(parser: argparse.ArgumentParser) -> None:
    """Adds ``--format`` and ``--pretty`` to an ``inspect`` command. `print_inspected` reads them."""
    style = parser.add_mutually_exclusive_group()
    style.add_argument(
        "-f",
        "--format",
        default="",
        help="a Go template with the fields of `docker inspect`, or json to print all those fields",
    )
    style.add_argument("--pretty", action="store_true", help="print indented text instead of JSON")


def print_inspected(
    arguments: argparse.Namespace, values: Sequence[dict[str, Any]], documents: Iterable[dict[str, Any]] = ()
) -> None:
    """Prints the objects of an ``inspect`` command, in the style that ``--format`` or ``--pretty`` selects.

    `values` has the objects in orch's format, which is printed by default. `documents` has the same objects in Docker's
    format, if that differs, and is printed for ``--format json``. A template can use the fields of both.

    Raises:
        UsageError: the format is invalid.
    """
    if not arguments.format:
        print_values(values, pretty=arguments.pretty)
        return
    documents = list(documents) or values
    if arguments.format == "json":
        print(json.dumps(documents, ensure_ascii=False))
        return

    template = Template(arguments.format)
    for value, document in zip(values, documents, strict=True):
        identifier = {"ID": document["Id"]} if "Id" in document else {}
        print(template.render(document, {**_OPTIONAL, **identifier, **value}))
