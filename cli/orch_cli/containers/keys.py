"""The ``--detach-keys`` option: the key sequence that ends a session but leaves its process running."""

import argparse

from orch_cli.errors import UsageError
from orch_support.detach_keys import DEFAULT_KEYS, DetachKeys, parse_keys


def add_detach_keys(parser: argparse.ArgumentParser) -> None:
    """Adds ``--detach-keys``, which `detach_keys_of` reads."""
    parser.add_argument(
        "--detach-keys", default=DEFAULT_KEYS, metavar="KEYS", help="key sequence that detaches from the container"
    )


def detach_keys_of(arguments: argparse.Namespace) -> DetachKeys:
    """Returns an object that detects the ``--detach-keys`` sequence in the user's input.

    Raises:
        UsageError: the option names an unknown key.
    """
    try:
        return DetachKeys(parse_keys(arguments.detach_keys))
    except ValueError as error:
        raise UsageError(f"invalid detach keys {arguments.detach_keys!r}", str(error)) from error
