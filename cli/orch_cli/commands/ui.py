"""``orch ui``: opens the web UI in a browser, and signs the user in with a one-time code."""

import argparse
import getpass
import html
import os
import shlex
import socket
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from orch import find_target
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, note
from orch_cli.handler import CommandHandler
from orch_playground import web_ui
from orch_proto import defaults
from orch_rpc.addresses import Address

#: A shell script that opens a file in the browser, and removes the file once the browser has had time to read it.
_OPEN_AND_REMOVE: Final = '"$1" -I -m webbrowser "$2" & sleep 30; rm -f "$0"'


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "If this machine cannot reach a manager's web UI, the command serves it, as with --local."
    parser.add_argument("--local", action="store_true", help="serve the web UI on this machine until interrupted")
    parser.add_argument(
        "--port",
        type=int,
        default=0,
        help="local port to serve the web UI on; implies --local (default: any free port)",
    )
    parser.add_argument("--no-browser", action="store_true", help="only print the address")
    parser.add_argument("--user", default="", metavar="NAME", help="print an address that signs in another user")


async def _run(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        url = await cluster.web_ui.url()
        code = await cluster.web_ui.issue_code(arguments.user)
    target = find_target(arguments.host)
    is_remote = not isinstance(target, str)
    uses_certificate = not isinstance(target, str) and not target.ssh_url
    if arguments.local or arguments.port:
        url = ""
    elif isinstance(target, str):
        if playground := web_ui.playground_of(target):
            url = web_ui.start(playground)
    elif _is_loopback(url) and not arguments.user:
        url = ""  # this machine cannot reach a remote manager's loopback address
    if url:
        _show(url, code, arguments, "MANAGER" if is_remote else _this_machine())
    elif uses_certificate and arguments.user:
        why = "a web UI that runs with your certificate serves only you"
        raise CliError(f"cannot make an address for {arguments.user}", why, "use a manager's web UI: see orchd --ui")
    else:
        _serve(code, arguments)
    return EXIT_OK


def _serve(code: str, arguments: argparse.Namespace) -> None:
    """Prints the sign-in link, and then execs a server that serves the web UI on a local port."""
    if sys.platform == "win32":
        raise CliError("cannot serve the web UI on Windows", "", "let a manager serve it: see orchd --ui")
    try:
        listening = socket.create_server(("127.0.0.1", arguments.port))
    except (OSError, OverflowError) as error:
        why = os.strerror(error.errno or 0) if isinstance(error, OSError) else "there is no such port"
        raise CliError(f"cannot serve the web UI on port {arguments.port}", why, "choose another --port") from error
    _show(f"http://127.0.0.1:{listening.getsockname()[1]}", code, arguments, _this_machine())
    note("This command serves the web UI. Press Ctrl-C to stop it.")
    os.dup2(listening.fileno(), 0)
    os.execv(sys.executable, web_ui.web_ui_command(f"--host={arguments.host}"))  # noqa: S606 - orch's own module


def _show(url: str, code: str, arguments: argparse.Namespace, machine: str) -> None:
    link = f"{url}/#code={code}"
    print(link, flush=True)
    note(f"This address signs {arguments.user or 'you'} in once, within {defaults.SIGN_IN_CODE_MS // 60_000} minutes.")
    wants_browser = not arguments.no_browser and not arguments.user
    if wants_browser and _open_browser(link):
        note("Opening it in your browser.")
    elif _is_loopback(url):
        parts = urlsplit(url)
        tunnel = f"{parts.port or 80}:{Address(parts.hostname or '', parts.port or 80)}"
        command = shlex.join(["ssh", "-N", "-L", tunnel, machine])
        note(f"To open it on another machine, first run this there:\n  {command}")
        note("If that port is taken there, use another one before the first colon and in the address.")


def _open_browser(link: str) -> bool:
    """Opens the sign-in link in the user's browser, and returns False if that is not possible.

    The link is passed in a private HTML file that redirects to it, because any user can read a process's arguments.
    """
    has_display = any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"))
    is_local_mac = sys.platform == "darwin" and "SSH_CONNECTION" not in os.environ
    if has_display or is_local_mac:
        # The file goes in the home directory, because sandboxed browsers can read neither /tmp nor hidden files.
        with (
            suppress(OSError),
            tempfile.NamedTemporaryFile("w", dir=Path.home(), prefix="orch-ui-", suffix=".html", delete=False) as file,
        ):
            file.write(f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(link)}">\n')
            file.flush()
            command = ["/bin/sh", "-c", _OPEN_AND_REMOVE, file.name, sys.executable, Path(file.name).as_uri()]
            silent = subprocess.DEVNULL
            subprocess.Popen(command, stdin=silent, stdout=silent, stderr=silent, start_new_session=True)
            return True
    return False


def _is_loopback(url: str) -> bool:
    return Address(urlsplit(url).hostname or "").is_loopback


def _this_machine() -> str:
    """Returns this machine's ``USER@HOST``, for the ssh tunnel command that ``orch ui`` suggests.

    In an ssh session, the host is the address that the user connected to.
    """
    connection = os.environ.get("SSH_CONNECTION", "").split()  # the client's address and port, then the server's
    host = connection[2] if len(connection) > 2 else socket.gethostname()
    with suppress(KeyError, OSError):
        return f"{os.environ.get('SUDO_USER') or getpass.getuser()}@{host}"
    return host


UI: Final = CommandHandler(_configure, _run)
