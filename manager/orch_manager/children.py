"""Helpers for the manager's short-lived child processes, such as the notification sender and the ACME client.

The children talk to third-party servers, which keeps those servers' responses and the client libraries out of the
manager's process.
"""

import asyncio
import os
import select
import signal
import socket
import ssl
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, Popen
from types import ModuleType
from typing import Any, Final

from orch_manager.landlock import allow_only_reading
from orch_support.interpreter import PYTHON_MODULE

_NOBODY: Final = 65534
#: The message for each type of network error. The first match wins, so subclasses come before their bases.
_REASONS: Final = {
    ssl.SSLCertVerificationError: "its certificate is not trusted, has expired or is for another host",
    ssl.SSLError: "the TLS handshake failed",
    socket.gaierror: "its host name cannot be resolved",
    TimeoutError: "it did not answer in time",
}


async def run_child(module: str, request: bytes, **variables: str) -> tuple[int, bytes]:
    """Runs a Python module as a child process, and returns its exit status and standard output.

    The child reads `request` from its standard input, and `variables` are added to its environment.

    This uses `Popen`, which calls vfork. The event loop's subprocess support would call fork, which stalls a large
    manager and runs gRPC's fork handlers.
    """
    loop = asyncio.get_running_loop()
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            command = (*PYTHON_MODULE, module)
            channel = theirs.fileno()
            process = Popen(command, stdin=channel, stdout=channel, stderr=DEVNULL, cwd="/", env=os.environ | variables)  # noqa: ASYNC220
        try:
            ours.settimeout(0)
            await loop.sock_sendall(ours, request)
            ours.shutdown(socket.SHUT_WR)
            output = b""
            while part := await loop.sock_recv(ours, 4096):
                output += part
        finally:
            process.kill()  # A child that has closed its output is already exiting, and keeps its own exit status.
            status = await asyncio.to_thread(process.wait)
    return status, output


def prepare_child(timeout_ms: int, library: ModuleType) -> None:
    """Limits the lifetime and privileges of a child process. The child calls this when it starts.

    The child exits after twice `timeout_ms`, or as soon as the manager is gone. It cannot write files, or read the
    manager's state, keys or memory, unless the kernel lacks Landlock. The child of a manager that runs as root also
    switches to the user nobody, unless only root can read the standard library or `library`, whose modules it may still
    have to import.
    """
    signal.alarm(2 * timeout_ms // 1000)  # in case the manager hangs
    # Make Requests trust the host's CA certificates instead of its bundled ones.
    if authorities := ssl.get_default_verify_paths().cafile:
        os.environ.setdefault("REQUESTS_CA_BUNDLE", authorities)
    # By default, urllib3 refuses a CA without the key usage extension, although the host may trust it. The
    # children's libraries offer no way to pass a TLS context, so this changes the flag that urllib3 would set.
    if urllib3_tls := sys.modules.get("urllib3.util.ssl_"):
        vars(urllib3_tls)["VERIFY_X509_STRICT"] = 0
    with suppress(OSError):  # Only a manager that runs as root can switch users.
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setresuid(_NOBODY, 0, 0)  # access(2) checks permissions against the real user ID.
        user = _NOBODY if all(os.access(module.__file__ or "", os.R_OK) for module in (os, library)) else 0
        os.setresuid(user, user, user)
    allow_only_reading(_public_files())
    threading.Thread(target=_exit_with_manager, args=(sys.stdout.fileno(),), daemon=True).start()


def _public_files() -> list[str | Path]:
    """Returns the files and directories that a child needs: code, CA certificates and the host's settings."""
    authorities = ssl.get_default_verify_paths()
    certificates = filter(None, (authorities.cafile, authorities.capath, os.environ.get("REQUESTS_CA_BUNDLE")))
    settings = [path for path in Path("/etc").iterdir() if path.name != "orch"]  # That has the key for etcd.
    return [
        *filter(None, sys.path),
        sys.base_prefix,
        "/usr",
        "/lib",
        "/lib64",
        "/dev/urandom",
        *certificates,
        *settings,
    ]


def _exit_with_manager(output: int) -> None:
    """Exits the child process once the manager has closed its end of the child's output.

    An ACME order that continued without a manager to receive the result would use up the CA's rate limits for nothing.
    """
    poller = select.poll()
    poller.register(output, select.POLLHUP)
    poller.poll()
    os._exit(1)


def network_reason(error: BaseException | None, more: Mapping[Any, str] | None = None) -> str:
    """Returns a readable message for the network error in an exception or its chain of causes.

    The result is "" if there is no such error. `more` maps additional exception types to messages, and is checked
    first.
    """
    reasons = {**(more or {}), **_REASONS}
    while error is not None:
        for kind, text in reasons.items():
            if isinstance(error, kind):
                return text
        if isinstance(error, OSError) and error.errno:
            return os.strerror(error.errno).lower()
        error = error.__cause__ or error.__context__
    return ""
