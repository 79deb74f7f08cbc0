"""Commands that several tests run against a playground."""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from support.cluster.playground_driver import ORCH, Playground


def records(cluster: Playground, *filters: str, node: int = 1) -> list[dict[str, Any]]:
    options = (f"--filter={item}" for item in filters)
    result = cluster.orch("events", "--audit", "--no-follow", "--format=json", *options, node=node)
    return [json.loads(line) for line in result.stdout.splitlines()]


@contextmanager
def background(output: Path, *args: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs `orch` with both streams in a file."""
    with output.open("wb") as file, subprocess.Popen([ORCH, *args], stdout=file, stderr=file) as process:
        try:
            yield process
        finally:
            process.kill()
            print(output.name, *(line for line in output.read_text().splitlines() if not line.isdigit()), sep="\n")


def shut_down(playground: Playground, number: int) -> None:
    playground.playground("kill", playground.node_layout(number).hostname, "--signal", "TERM")


@contextmanager
def forwarding(cluster: Playground, *words: str, env: dict[str, str] | None = None) -> Iterator[list[int]]:
    """Runs the command on free ports, and yields them. Ctrl-C must end it cleanly."""
    env = os.environ | {"ORCH_HOST": f"unix://{cluster.node.manager_socket}"} | (env or {})
    with (
        (cluster.folder / "forward.log").open("w") as log,
        subprocess.Popen([ORCH, "port-forward", *words], env=env, stdout=subprocess.PIPE, stderr=log) as process,
    ):
        try:
            assert process.stdout is not None
            yield [int(process.stdout.readline().split()[1].rpartition(b":")[2]) for _ in words[1:]]
            process.send_signal(signal.SIGINT)
            assert process.wait(20) == 0
        finally:
            process.kill()
    assert "Traceback" not in (cluster.folder / "forward.log").read_text()


def dial(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=30)


def exchange(connection: socket.socket, data: bytes) -> bytes:
    """Sends data, closes that direction, and returns all that comes back."""

    def send() -> None:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)

    with connection, connection.makefile("rb") as reader, ThreadPoolExecutor(1) as pool:
        pool.submit(send)
        return reader.read()
