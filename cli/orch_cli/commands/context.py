"""``orch context``: manages saved connections to clusters."""

import argparse
import dataclasses
import os
import shlex
import sys
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from orch import DEFAULT_CONTEXT, Context, ContextStore, OrchError, choose_manager, default_host, dial_stdio
from orch_cli.errors import EXIT_ERROR, EXIT_OK, CliError, UsageError, note, print_error, warn
from orch_cli.handler import CommandHandler
from orch_cli.output.contexts import write_context
from orch_cli.output.inspection import add_inspect_options, print_inspected
from orch_cli.output.listing import Column, Listing, add_list_options, flag_text, print_listing
from orch_cli.output.units import format_time
from orch_proto import defaults
from orch_rpc.addresses import Address, parse_address
from orch_rpc.identity import Identity
from orch_support.state_files import write_file
from orch_support.text import natural_key


@dataclasses.dataclass
class _Summary:
    """A row of ``orch context ls``: one saved connection to a cluster.

    If the context is damaged, the fields that could not be read stay empty.
    """

    name: str
    is_current: bool
    description: str = ""
    endpoints: tuple[str, ...] = ()
    user: str = ""
    expires_at_unix_ms: int = 0
    #: Why the context cannot be used, or empty if it can.
    error: str = ""


CONTEXTS: Final = Listing[_Summary](
    columns=(
        Column("Name", "NAME", lambda each: f"{each.name} *" if each.is_current else each.name),
        Column("Description", "DESCRIPTION", lambda each: each.description),
        Column("Endpoint", "ENDPOINT", lambda each: ",".join(each.endpoints)),
        Column("User", "USER", lambda each: each.user),
        Column("Expires", "EXPIRES", lambda each: format_time(each.expires_at_unix_ms)),
        Column("Error", "ERROR", lambda each: each.error),
    ),
    quiet="Id",
    extra=(
        Column("Id", "ID", lambda each: each.name),
        Column("Current", "CURRENT", lambda each: flag_text(each.is_current)),
    ),
)

_MAX_FILE_BYTES: Final = 256 * 1024


def _summarize(store: ContextStore, name: str, current: str) -> _Summary:
    summary = _Summary(name, is_current=name == current)
    if name == DEFAULT_CONTEXT:
        return dataclasses.replace(summary, description="the manager on this host", endpoints=(default_host(),))
    try:
        context = store.load(name)
        summary.description = context.description
        summary.endpoints = context.endpoints
        if not context.ssh_url:
            identity = _identity(context)
            summary.user = f"{identity.name} ({identity.role.removeprefix('orch-user-')})"
            summary.expires_at_unix_ms = identity.facts.not_after_unix_ms
            identity.check_valid()
    except OrchError as error:
        summary.error = error.why or error.what
    return summary


def _identity(context: Context) -> Identity:
    return Identity(context.certificate.encode(), context.key.encode(), context.roots.encode())


def _run_ls(arguments: argparse.Namespace) -> int:
    store = ContextStore()
    current = store.current()
    names = [DEFAULT_CONTEXT, *sorted(store.names(), key=natural_key)]
    print_listing(CONTEXTS, CONTEXTS.rows(_summarize(store, name, current) for name in names), arguments)
    return EXIT_OK


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the new context")
    parser.add_argument(
        "--endpoint",
        action="append",
        default=[],
        required=True,
        metavar="ADDRESS",
        help="a manager's HOST[:PORT] (repeatable), or ssh://[USER@]HOST[:PORT], which needs no certificate",
    )
    parser.add_argument("--cert-file", metavar="FILE", help="user certificate (PEM)")
    parser.add_argument("--key-file", metavar="FILE", help="private key (PEM)")
    parser.add_argument("--ca-file", metavar="FILE", help="root certificate of the cluster (PEM)")
    parser.add_argument("--description", default="", metavar="TEXT", help="text that `orch context ls` shows")


def _run_create(arguments: argparse.Namespace) -> int:
    context = Context(arguments.name, tuple(arguments.endpoint), description=arguments.description)
    files = (arguments.cert_file, arguments.key_file, arguments.ca_file)
    has_right_files = not any(files) if context.ssh_url else all(files)
    if not has_right_files:
        why = "a TCP address needs --cert-file, --key-file and --ca-file, and an ssh address takes none of them"
        raise UsageError(f"cannot create the context {context.name}", why, "see `orch context create --help`")
    if context.ssh_url:
        return _save(context, replace=False)
    context = dataclasses.replace(
        context,
        endpoints=tuple(str(parse_address(each.removeprefix("tcp://"))) for each in arguments.endpoint),
        certificate=_read(arguments.cert_file),
        key=_read(arguments.key_file),
        roots=_read(arguments.ca_file),
    )
    return _save(context, replace=False)


def _save(context: Context, *, replace: bool) -> int:
    if context.ssh_url:
        user = context.ssh_url
    else:
        identity = _identity(context)  # checks that the key, certificate and roots match
        context = dataclasses.replace(context, expires_at_unix_ms=identity.facts.not_after_unix_ms)
        user = f"{identity.name} of cluster {identity.cluster_id}"
    ContextStore().save(context, replace=replace)
    print(context.name)
    note(f"{user}; use it with: orch context use {context.name}")
    return EXIT_OK


def _read(path: str) -> str:
    try:
        if path == "-":
            return sys.stdin.read(_MAX_FILE_BYTES)
        with open(path, encoding="utf-8") as stream:
            return stream.read(_MAX_FILE_BYTES)
    except (OSError, UnicodeDecodeError) as error:
        raise CliError(f"cannot read {path}", str(error), "check the path") from error


def _configure_import(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the new context")
    parser.add_argument("file", metavar="FILE", help="file from orch context export or orch user create; - for stdin")
    parser.add_argument("--replace", action="store_true", help="overwrite an existing context")


def _run_import(arguments: argparse.Namespace) -> int:
    return _save(Context.from_json(_read(arguments.file), arguments.file, arguments.name), replace=arguments.replace)


def _configure_name(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the context")


def _run_use(arguments: argparse.Namespace) -> int:
    ContextStore().use(arguments.name)
    print(arguments.name)
    for variable in ("ORCH_HOST", "ORCH_CONTEXT"):
        if os.environ.get(variable):
            note(f"{variable} overrides the current context; run: unset {variable}")
    return EXIT_OK


def _configure_names(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", metavar="NAME", nargs="+", help="name of a context")


def _run_rm(arguments: argparse.Namespace) -> int:
    store = ContextStore()
    status = EXIT_OK
    for name in arguments.names:
        try:
            store.remove(name)
            print(name)
        except OrchError as error:
            print_error(error)
            status = EXIT_ERROR
    return status


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", metavar="NAME", nargs="*", help="contexts to show (default: the current context)")
    add_inspect_options(parser)


def _run_inspect(arguments: argparse.Namespace) -> int:
    store = ContextStore()
    shown = []
    for name in arguments.names or [store.current()]:
        if name == DEFAULT_CONTEXT:
            shown.append({"Name": DEFAULT_CONTEXT, "Endpoints": [default_host()]})
            continue
        context = store.load(name)
        shown.append({"Name": name, "Description": context.description, "Endpoints": list(context.endpoints)})
        if context.ssh_url:
            continue
        identity = _identity(context)
        shown[-1].update(
            {
                "User": identity.name,
                "Role": identity.role.removeprefix("orch-user-"),
                "Team": identity.facts.subject.team,
                "Cluster": identity.cluster_id,
                "Expires": format_time(identity.facts.not_after_unix_ms),
            }
        )
    print_inspected(arguments, shown)
    return EXIT_OK


def _configure_export(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the context")
    parser.add_argument(
        "file", metavar="FILE", nargs="?", default="", help="output file, or - for stdout (default: NAME.orch-context)"
    )


def _run_export(arguments: argparse.Namespace) -> int:
    context = ContextStore().load(arguments.name)
    write_context(context, arguments.file or f"{context.name}.orch-context")
    return EXIT_OK


def _configure_docker_env(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the context")
    where = "where to write ca.pem, cert.pem and key.pem; not needed for an ssh context"
    parser.add_argument("directory", metavar="DIRECTORY", type=Path, nargs="?", help=where)
    parser.add_argument(
        "--port", type=int, help="port that the managers' `orchd --docker-tls` listens on, if it is not the default"
    )
    parser.add_argument("--replace", action="store_true", help="overwrite other certificates in the directory")


async def _run_docker_env(arguments: argparse.Namespace) -> int:
    context = ContextStore().load(arguments.name)
    if context.ssh_url:
        print(f"export DOCKER_HOST={shlex.quote(_docker_url(context.ssh_url))}")
        print("unset DOCKER_TLS_VERIFY DOCKER_CERT_PATH")
        return EXIT_OK
    if arguments.directory is None:
        raise UsageError(f"the context {context.name} has a certificate", "", "name a directory to write it to")
    directory = arguments.directory.absolute()
    files = {
        directory / "ca.pem": context.roots,
        directory / "cert.pem": context.certificate,
        directory / "key.pem": context.key,
    }
    try:
        for path, text in files.items():
            is_in_the_way = not arguments.replace and path.exists() and path.read_bytes() != text.encode()
            if is_in_the_way:
                raise UsageError(f"cannot write {path}", "it already exists", "use --replace or another directory")
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path, text in files.items():
            write_file(path, text.encode())
    except OSError as error:
        raise CliError(f"cannot write to {directory}", str(error), "choose another directory") from error
    endpoint = await choose_manager(context)
    if endpoint is None:  # No manager answers, but a firewall may allow only the Docker API's port.
        endpoint = context.endpoints[0]
        warn(f"no manager of the context {context.name} answers, so DOCKER_HOST names the first")
    address = Address(parse_address(endpoint).host, arguments.port or defaults.DOCKER_TLS_PORT)
    print(f"export DOCKER_HOST={shlex.quote(f'tcp://{address}')}")
    print("export DOCKER_TLS_VERIFY=1")
    print(f"export DOCKER_CERT_PATH={shlex.quote(str(directory))}")
    return EXIT_OK


def _docker_url(ssh_url: str) -> str:
    """Converts a context's ``ssh://`` URL into the URL of the Docker API on the same host.

    A path in the URL names the manager's socket, so it is replaced by ``docker.sock`` in the same directory.
    """
    path = urlsplit(ssh_url).path
    return ssh_url.removesuffix(path) + (f"{os.path.dirname(path)}/docker.sock" if path.strip("/") else "")


def _configure_dial_stdio(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--daemon", action="store_true", help="connect to the node's daemon instead of its manager")


DIAL_STDIO: Final = CommandHandler(_configure_dial_stdio, lambda given: dial_stdio(given.host, daemon=given.daemon))
CREATE: Final = CommandHandler(_configure_create, _run_create)
LS: Final = CommandHandler(partial(add_list_options, quiet="names"), _run_ls)
USE: Final = CommandHandler(_configure_name, _run_use)
RM: Final = CommandHandler(_configure_names, _run_rm)
INSPECT: Final = CommandHandler(_configure_inspect, _run_inspect)
EXPORT: Final = CommandHandler(_configure_export, _run_export)
DOCKER_ENV: Final = CommandHandler(_configure_docker_env, _run_docker_env)
IMPORT: Final = CommandHandler(_configure_import, _run_import)
