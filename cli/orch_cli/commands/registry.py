"""``orch registry``, ``orch login`` and ``orch logout``: registry credentials stored in the cluster."""

from __future__ import annotations

import argparse
import getpass
import sys
from typing import Final

from orch_cli.connection import calling, control
from orch_cli.deploy.transfer import send_to_node
from orch_cli.errors import EXIT_OK, CliError, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Listing, add_list_options, natural_key, print_listing
from orch_cli.output.units import format_ago
from orch_cli.queries import CALL_TIMEOUT_S, fetch
from orch_model.images.registries import DEFAULT_REGISTRY, login_name, stack_of
from orch_proto.control_pb2 import CreateRequest, RemoveRequest, Spec, UpdateRequest
from orch_proto.node_pb2 import RegistryCheckCall, RegistryLogin, RelayCall
from orch_proto.objects_pb2 import Secret
from orch_proto.specs_pb2 import SecretSpec
from orch_proto.types_pb2 import OBJECT_KIND_SECRET, Annotations
from orch_rpc.errors import NotFound

CREDENTIALS: Final = Listing(
    columns=(("Registry", "REGISTRY"), ("Stack", "STACK"), ("UpdatedAt", "UPDATED")),
    quiet="Registry",
    extra=(("Name", "NAME"),),
)
_PASSWORD_BYTES: Final = 64 * 1024


def _configure_registry(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("registry", metavar="REGISTRY", nargs="?", default=DEFAULT_REGISTRY, help="HOST or HOST:PORT")
    parser.add_argument("--cluster", action="store_true", help="apply to the whole cluster (required)")


def _configure_login(parser: argparse.ArgumentParser) -> None:
    _configure_registry(parser)
    parser.add_argument("-u", "--username", default="", help="user name (prompted for if omitted)")
    parser.add_argument("--password-stdin", action="store_true", help="read the password from standard input")


def _registry(arguments: argparse.Namespace, verb: str) -> str:
    """Returns the normalised registry name.

    Raises:
        UsageError: the name is invalid, or ``--cluster`` is missing.
    """
    name = str(arguments.registry).removeprefix("https://").removeprefix("http://").rstrip("/")
    if not name or "/" in name or any(character.isspace() for character in name):
        raise UsageError(
            f"{arguments.registry!r} is not a valid registry", "expected a host name", "use HOST or HOST:PORT"
        )
    if not arguments.cluster:
        raise UsageError(
            f"cannot log {verb.removeprefix('log')} without --cluster",
            "for a single node, orch uses the credentials of Docker or Podman",
            f"run orch {verb} --cluster {name}, or docker {verb} {name} on the node",
        )
    return DEFAULT_REGISTRY if name in ("index.docker.io", "registry-1.docker.io") else name


def _read_credentials(arguments: argparse.Namespace) -> tuple[str, str]:
    """Returns the user name and password. The password is never an argument, which other users could see."""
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


async def _run_login(arguments: argparse.Namespace) -> int:

    registry = _registry(arguments, "login")
    username, password = _read_credentials(arguments)
    login = RegistryLogin(registry=registry, username=username, password=password)
    name = login_name(registry)
    secret = SecretSpec(annotations=Annotations(name=name), data=login.SerializeToString(), registry=registry)
    action = f"log in to {registry}"
    async with control(arguments.host) as stub:
        check = RelayCall(registry_check=RegistryCheckCall(login=login))
        await send_to_node(stub, check, iter(()), action=action)
        present = [
            item.id
            for item in await fetch(stub, OBJECT_KIND_SECRET)
            if isinstance(item, Secret) and item.spec.annotations.name == name
        ]
        with calling(action):
            if present:
                change = UpdateRequest(kind=OBJECT_KIND_SECRET, id=present[0], spec=Spec(secret=secret))
                await stub.Update(change, timeout=CALL_TIMEOUT_S)
            else:
                await stub.Create(CreateRequest(spec=Spec(secret=secret)), timeout=CALL_TIMEOUT_S)
    print(f"Login Succeeded: the cluster pulls from {registry} as {username}")
    return EXIT_OK


async def _run_logout(arguments: argparse.Namespace) -> int:

    registry = _registry(arguments, "logout")
    async with control(arguments.host) as stub:
        try:
            with calling(f"log out of {registry}"):
                request = RemoveRequest(kind=OBJECT_KIND_SECRET, reference=login_name(registry))
                await stub.Remove(request, timeout=CALL_TIMEOUT_S)
        except NotFound as error:
            why = "the cluster has no credentials for it"
            raise CliError(
                f"cannot log out of {registry}", why, "`orch registry ls` lists the stored credentials"
            ) from error
    print(f"Removed the cluster's credentials for {registry}")
    return EXIT_OK


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    add_list_options(parser)


async def _run_ls(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        secrets = await fetch(stub, OBJECT_KIND_SECRET)
    rows = [
        {
            "Registry": secret.spec.registry,
            "Stack": stack_of(secret.spec.annotations.name) or "(all)",
            "UpdatedAt": format_ago(secret.meta.updated_at_unix_ms),
            "Name": secret.spec.annotations.name,
        }
        for secret in secrets
        if isinstance(secret, Secret) and secret.spec.registry
    ]
    print_listing(CREDENTIALS, sorted(rows, key=lambda row: (natural_key(row["Registry"]), row["Stack"])), arguments)
    return EXIT_OK


LOGIN: Final = CommandHandler(_configure_login, _run_login)
LOGOUT: Final = CommandHandler(_configure_registry, _run_logout)
LS: Final = CommandHandler(_configure_ls, _run_ls)
