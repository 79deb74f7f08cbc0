"""Short-lived child processes, which keep foreign servers and the libraries for them out of the manager."""

from __future__ import annotations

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
from subprocess import DEVNULL, Popen
from types import ModuleType
from typing import Any, Final

from orch_support.interpreter import PYTHON_MODULE

_NOBODY: Final = 65534
#: Subclasses come first.
_REASONS: Final = {
    ssl.SSLCertVerificationError: "its certificate is not trusted, has expired or is for another host",
    ssl.SSLError: "the TLS handshake failed",
    socket.gaierror: "its host name cannot be resolved",
    TimeoutError: "it did not answer in time",
}


async def run_child(module: str, request: bytes, **variables: str) -> tuple[int, bytes]:
    """Runs a module with a request on its standard input, and returns its exit status and output.

    The `variables` are added to its environment.
    `Popen` uses vfork. The event loop would fork, which stalls a large manager and runs the fork handlers of gRPC.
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
            process.kill()  # if it has closed its output, it is already exiting with its own status
            status = await asyncio.to_thread(process.wait)
    return status, output


def prepare_child(timeout_ms: int, library: ModuleType) -> None:
    """Limits the child's life and makes it nobody, unless only root can read the modules that are imported later."""
    signal.alarm(2 * timeout_ms // 1000)  # in case the manager hangs
    if authorities := ssl.get_default_verify_paths().cafile:  # the host's, not those that come with Requests
        os.environ.setdefault("REQUESTS_CA_BUNDLE", authorities)
    with suppress(OSError):  # a rootless manager may have no other user
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setresuid(_NOBODY, 0, 0)  # access(2) checks the real user
        user = _NOBODY if all(os.access(module.__file__ or "", os.R_OK) for module in (os, library)) else 0
        os.setresuid(user, user, user)
    threading.Thread(target=_exit_with_manager, args=(sys.stdout.fileno(),), daemon=True).start()


def _exit_with_manager(output: int) -> None:
    """Waits until nobody can read the output. An order that continued would use up the CA's limits for nothing."""
    poller = select.poll()
    poller.register(output, select.POLLHUP)
    poller.poll()
    os._exit(1)


def network_reason(error: BaseException | None, more: Mapping[Any, str] | None = None) -> str:
    """Returns what an exception or one of its causes says about the network, or an empty string."""
    reasons = {**(more or {}), **_REASONS}
    while error is not None:
        for kind, text in reasons.items():
            if isinstance(error, kind):
                return text
        if isinstance(error, OSError) and error.errno:
            return os.strerror(error.errno).lower()
        error = error.__cause__ or error.__context__
    return ""
