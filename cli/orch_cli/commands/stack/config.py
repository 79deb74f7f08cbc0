"""``orch stack config``: validates stack files, and prints them merged or as Kubernetes manifests."""

import argparse
import json
import sys
from functools import partial
from typing import Any, Final

import yaml

import orch
from orch_cli.errors import EXIT_OK, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.stack_files import add_file_options, read_files
from orch_compose.kubernetes.manifests import translate


def _configure_config(parser: argparse.ArgumentParser) -> None:
    add_file_options(parser)
    parser.add_argument("--format", choices=("yaml", "json", "kubernetes"), default="yaml", help="output format")
    parser.add_argument("-q", "--quiet", action="store_true", help="validate without printing the result")


def _run_config(arguments: argparse.Namespace) -> int:
    """Validates the stack files and prints the merged, interpolated result."""
    if arguments.format == "kubernetes":
        return _print_manifests(arguments)
    document, warnings = read_files(arguments, orch.check_stack)
    warn(*warnings)
    if arguments.quiet:
        return EXIT_OK
    escaped = _escape(document)
    if arguments.format == "json":
        print(json.dumps(escaped, indent=2, ensure_ascii=False))
    else:
        dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
        print(yaml.dump(escaped, Dumper=dumper, sort_keys=False, allow_unicode=True), end="")
    return EXIT_OK


def _print_manifests(arguments: argparse.Namespace) -> int:
    loaded = read_files(arguments, partial(orch.load_stack, check_only=True))
    warn(*loaded.warnings)
    manifests = translate(loaded)
    if not arguments.quiet:
        print(manifests.to_yaml(), end="", flush=True)
    # On a terminal, the remarks are already visible as comments in the manifests.
    if arguments.quiet or not sys.stdout.isatty():
        sys.stderr.writelines(f"{line}\n" for line in manifests.remarks())
    return EXIT_OK


def _escape(value: Any) -> Any:
    """Escapes ``$`` as ``$$`` in all string values of a stack file's content.

    The printed file can then be loaded again without being interpolated a second time.
    """
    if isinstance(value, str):
        return value.replace("$", "$$")
    if isinstance(value, list):
        return [_escape(item) for item in value]
    if isinstance(value, dict):
        return {key: _escape(item) for key, item in value.items()}
    return value


CONFIG: Final = CommandHandler(_configure_config, _run_config)
