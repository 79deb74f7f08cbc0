"""Runs slirp4netns, which gives a rootless orchd's network namespace access to the host's network.

It works in user space, because an unprivileged user cannot create interfaces on the host.
"""

import json
import os
import select
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Any

from orch_agent.rootless import RootlessError

#: The addresses that slirp4netns(1) configures.
GUEST_ADDRESS = "10.0.2.100"
NAME_SERVER = "10.0.2.3"
MTU = 65520
LOG_NAME = "slirp4netns.log"
_READY_WAIT_S = 10.0
_RESPONSE_TIMEOUT_S = 5.0
_MAX_RESPONSE_BYTES = 1 << 20


def check() -> None:
    """Checks that slirp4netns can run on this host.

    Raises:
        RootlessError: it is not installed, or /dev/net/tun is not accessible.
    """
    if shutil.which("slirp4netns") is None:
        raise RootlessError(
            "cannot create a network: slirp4netns is not installed; install it (Debian and Ubuntu: apt "
            "install slirp4netns)"
        )
    if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        raise RootlessError(
            "cannot create a network: this user cannot open /dev/net/tun; as root run: chmod 666 "
            "/dev/net/tun (and first modprobe tun if it is missing)"
        )


def start(pid: int, api: Path) -> tuple[subprocess.Popen[bytes], int]:
    """Starts slirp4netns for a process's network namespace.

    Returns:
        The process and a file descriptor. slirp4netns exits when the last copy of the descriptor is closed.

    Raises:
        RootlessError: slirp4netns did not start.
    """
    api.unlink(missing_ok=True)
    ready_reader, ready_writer = os.pipe2(os.O_CLOEXEC)
    exit_reader, exit_writer = os.pipe2(os.O_CLOEXEC)
    arguments = ["--configure", f"--mtu={MTU}", "--disable-host-loopback", "--api-socket", str(api)]
    arguments += ["--ready-fd", str(ready_writer), "--exit-fd", str(exit_reader), str(pid), "tap0"]
    log = api.with_name(LOG_NAME)
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    process = subprocess.Popen(
        ["slirp4netns", *arguments],
        pass_fds=(ready_writer, exit_reader),
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        start_new_session=True,  # Ignore Ctrl-C: orchd needs the network to shut down cleanly.
    )
    os.close(ready_writer)
    os.close(exit_reader)
    os.close(output)
    readable, _, _ = select.select([ready_reader], [], [], _READY_WAIT_S)
    came_up = bool(readable) and os.read(ready_reader, 1) == b"1"
    os.close(ready_reader)
    if not came_up:
        process.kill()
        process.wait()
        os.close(exit_writer)
        raise RootlessError(f"cannot create a network: slirp4netns did not start: {log.read_text()[-500:]}")
    return process, exit_writer


def call(api: Path, command: str, **arguments: object) -> Any:
    """Sends a command to the slirp4netns API (see "API socket" in its README) and returns the result.

    Raises:
        OSError: slirp4netns does not respond.
        ValueError: slirp4netns returned an error.
    """
    request: dict[str, object] = {"execute": command}
    if arguments:
        request["arguments"] = arguments
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as channel:
        channel.settimeout(_RESPONSE_TIMEOUT_S)
        channel.connect(str(api))
        channel.sendall(json.dumps(request).encode())
        channel.shutdown(socket.SHUT_WR)
        response = b""
        while len(response) < _MAX_RESPONSE_BYTES and (data := channel.recv(65536)):
            response += data
    document = json.loads(response)
    if "error" in document:
        raise ValueError(str(document["error"].get("desc", document["error"])))
    return document.get("return", document)  # The list of forwards has no "return" wrapper.
