"""``orch registry``, ``orch login`` and ``orch logout``: manages the cluster's registry credentials."""

import argparse
import getpass
import sys
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.units import format_ago
from orch_model.images.registries import DEFAULT_REGISTRY
from orch_proto.control_pb2 import LoginSummary
from orch_support.text import natural_key

CREDENTIALS: Final = Listing[LoginSummary](
    columns=(
        Column("Registry", "REGISTRY", lambda login: login.registry),
        Column("Stack", "STACK", lambda login: login.stack if login.stack or login.service else "(all)"),
        Column("Service", "SERVICE", lambda login: login.service),
        Column("UpdatedAt", "UPDATED", lambda login: format_ago(login.updated_at_unix_ms)),
    ),
    quiet="Registry",
)

_PASSWORD_BYTES: Final = 64 * 1024


def _configure_registry(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("registry", metavar="REGISTRY", nargs="?", default=DEFAULT_REGISTRY, help="HOST or HOST:PORT")


def _configure_login(parser: argparse.ArgumentParser) -> None:
    _configure_registry(parser)
    parser.add_argument("-u", "--username", default="", help="user name (prompted for if omitted)")
    parser.add_argument("--password-stdin", action="store_true", help="read the password from standard input")


def _configure_logout(parser: argparse.ArgumentParser) -> None:
    _configure_registry(parser)
    owner = parser.add_mutually_exclusive_group()
    owner.add_argument("--stack", metavar="STACK", help="remove the credentials that a stack was deployed with")
    owner.add_argument("--service", metavar="SERVICE", help="remove the credentials of a service without a stack")


def _registry(arguments: argparse.Namespace) -> str:
    """Returns the registry argument as ``HOST[:PORT]``, with one name for all of Docker Hub's hosts.

    Raises:
        UsageError: the argument is not a host name.
    """
    name = str(arguments.registry).removeprefix("https://").removeprefix("http://").rstrip("/")
    is_host = bool(name) and "/" not in name and not any(character.isspace() for character in name)
    if not is_host:
        raise UsageError(
            f"{arguments.registry!r} is not a valid registry", "expected a host name", "use HOST or HOST:PORT"
        )
    return DEFAULT_REGISTRY if name in ("index.docker.io", "registry-1.docker.io") else name


def _read_credentials(arguments: argparse.Namespace) -> tuple[str, str]:
    """Returns (user name, password) for a registry login, from ``--username``, standard input or prompts.

    The password is never a command-line argument, because other users of the machine could see it.
    """
    username = arguments.username
    if arguments.password_stdin:
        if not username:
            raise UsageError("no user name was given", "--password-stdin requires one", "use -u NAME")
        password = sys.stdin.buffer.read(_PASSWORD_BYTES).decode("utf-8", "surrogateescape").rstrip("\r\n")
    elif sys.stdin.isatty():
        username = username or input("Username: ")
        password = getpass.getpass("Password: ")
    else:
        raise UsageError("no password was given", "standard input is not a terminal", "use --password-stdin")
    if not username or not password:
        raise UsageError("cannot log in", "the user name or password is empty", "provide both")
    return username, password


def _run_login(arguments: argparse.Namespace) -> Coroutine[Any, Any, int]:
    # Prompt before the event loop starts, because after that Ctrl-C cannot interrupt a blocking read.
    return _login(arguments, _registry(arguments), *_read_credentials(arguments))


async def _login(arguments: argparse.Namespace, registry: str, username: str, password: str) -> int:
    async with connect(arguments) as cluster:
        await cluster.registries.login(registry, username, password)
    print(f"Login Succeeded: the cluster pulls from {registry} as {username}")
    return EXIT_OK


async def _run_logout(arguments: argparse.Namespace) -> int:
    owner = arguments.stack or arguments.service
    registry = _registry(arguments)
    async with connect(arguments) as cluster:
        await cluster.registries.logout(registry, stack=arguments.stack, service=arguments.service)
    print(f"Removed {owner or 'the cluster'}'s credentials for {registry}")
    return EXIT_OK


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        logins = await cluster.registries.list()
    rows = CREDENTIALS.rows(logins)
    print_listing(CREDENTIALS, sorted(rows, key=lambda row: (natural_key(row["Registry"]), row["Stack"])), arguments)
    return EXIT_OK


LOGIN: Final = CommandHandler(_configure_login, _run_login)
LOGOUT: Final = CommandHandler(_configure_logout, _run_logout)
LS: Final = CommandHandler(partial(add_list_options, quiet="registry names"), _run_ls)
