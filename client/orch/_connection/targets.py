"""Resolves a ``--host`` value, the environment and the saved contexts to the cluster that the client connects to."""

import os
import sys
from dataclasses import replace
from typing import Final

from orch._connection.contexts import DEFAULT_CONTEXT, Context, ContextStore
from orch_rpc.addresses import parse_address
from orch_rpc.errors import InvalidArgument, NotFound
from orch_rpc.ssh_addresses import SSH_SCHEME

HOST_VARIABLE: Final = "ORCH_HOST"
MANAGER_SOCKET: Final = "manager.sock"
DAEMON_SOCKET: Final = "orchd.sock"
_SYSTEM_RUN_DIR: Final = "/run/orch"


def default_host() -> str:
    """Returns the address of this machine's manager, as ``unix:///PATH``.

    For a user other than root, this is the manager of the user's rootless daemon if that daemon is running, or if there
    is no system daemon.
    """
    run_dir = _SYSTEM_RUN_DIR
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")
    if sys.platform == "linux" and os.geteuid() != 0 and runtime.startswith("/"):
        own = os.path.join(runtime, "orch")
        if os.path.exists(os.path.join(own, DAEMON_SOCKET)) or not os.path.exists(_SYSTEM_RUN_DIR):
            run_dir = own
    return f"unix://{run_dir}/{MANAGER_SOCKET}"


def find_target(host: str | Context = "") -> str | Context:
    """Resolves `host` to what the client would connect to, without connecting.

    Args:
        host: an address or a context, with the same forms and default as in `orch.connect`.

    Returns:
        The path of a local manager's socket, or a `Context` for remote managers or an ssh address.

    Raises:
        InvalidArgument: the address is invalid.
        NotFound: the context does not exist, or no context has a certificate for the address.
    """
    if isinstance(host, Context):
        return host
    contexts = ContextStore()
    text = host or os.environ.get(HOST_VARIABLE, "")
    if not text:
        text = contexts.current()
        if text != DEFAULT_CONTEXT:
            return contexts.load(text)
    if text == DEFAULT_CONTEXT:
        text = default_host()
    path = text.removeprefix("unix://")
    if path.startswith("/"):
        return path
    if text.startswith(SSH_SCHEME):
        return Context("ssh", (text,))
    scheme, separator, address = text.partition("://")
    if separator and scheme == "tcp":
        return _context_for(address, contexts)
    if text in contexts.names():
        return contexts.load(text)
    raise InvalidArgument(
        f"cannot use the host {text!r}",
        f"{scheme} is not supported" if separator else "it is neither an address nor the name of a context",
        "use unix:///path/to/manager.sock, ssh://USER@HOST, tcp://HOST:2377 or the name of a context",
    )


def daemon_socket(host: str | Context = "") -> str:
    """Returns the path of the daemon's socket, which is next to the manager's.

    Raises:
        InvalidArgument: the target is remote.
    """
    target = find_target(host)
    if isinstance(target, Context):
        raise InvalidArgument(
            "this command must run on the node itself",
            f"the context {target.name!r} refers to a remote manager",
            f"select that node with --host ssh://USER@NODE, or this host with: orch --host {default_host()} ...",
        )
    return os.path.join(os.path.dirname(target), DAEMON_SOCKET)


def _context_for(address: str, contexts: ContextStore) -> Context:
    """Returns a context that connects to a TCP address with the credentials of a saved context.

    The credentials come from a context that lists the address, or else from the current context, or else from the only
    saved context. Contexts with an ssh address are not considered.

    Raises:
        NotFound: there is no such context.
    """
    endpoint = str(parse_address(address))
    candidates = [each for each in contexts.load_intact() if not each.ssh_url]
    current = contexts.current()
    # Prefer the current context if several contexts list the address.
    candidates.sort(key=lambda each: each.name != current)
    found = [each for each in candidates if endpoint in each.endpoints]
    if not found:
        found = [each for each in candidates if each.name == current or len(candidates) == 1]
    if not found:
        raise NotFound(
            f"cannot use the host tcp://{address}",
            "a certificate is needed, and no context has one for it",
            "ask an admin to run orch user create, then run: orch context import NAME FILE; "
            "`orch context ls` shows damaged contexts",
        )
    return replace(found[0], endpoints=(endpoint,))
