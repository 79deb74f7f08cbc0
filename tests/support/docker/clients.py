"""Clients of the Docker Engine API for tests: the real ``docker`` command and plain HTTP."""

import contextlib
import http.client
import json
import os
import socket
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from support.cluster.playground_driver import COMMAND_TIMEOUT_S, Playground, Result

CACHE = Path("/var/cache/orch-tests")
# sshd gets its own users. `ann` is root under another name, and `bob` is not.
SERVE = """
mount --bind passwd /etc/passwd && mkdir -p /run/sshd
LD_LIBRARY_PATH=$(echo {prefix}/usr/lib/*-linux-*) exec {prefix}/usr/sbin/sshd -D -f $PWD/sshd_config -E $PWD/log
"""
USERS = "ann:*:0:0::/:/bin/sh\nbob:*:4711:4711::/:/bin/sh\nbare:*:0:0::/:/bin/sh\nsshd:*:4712:4712::/:/bin/false\n"


def installed_client(package: str, program: str = "") -> Path:
    """Returns a program of ``docker-28``, ``docker-29``, ``traefik-3`` or ``compose``, or skips the test."""
    path = CACHE / package / "bin" / (program or package.partition("-")[0])
    if not path.exists():
        pytest.skip(f"{package} is missing: put micromamba on PATH and run tests/scripts/install-clients.sh --long")
    return path


class DockerCli:
    """Runs ``docker`` against one node of a playground."""

    def __init__(self, playground: Playground, version: int = 29, node: int = 1, plugins: Sequence[str] = ()) -> None:
        """`plugins` may name ``compose`` and ``buildx``. The test is skipped if they are missing."""
        self.playground = playground
        self.program = installed_client(f"docker-{version}")
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("DOCKER_")} | {
            "DOCKER_HOST": f"unix://{playground.node_layout(node).docker_socket}",
            "DOCKER_CONFIG": str(playground.folder / "-".join(("docker-config", *plugins))),
        }
        for name in plugins:
            link = Path(self.env["DOCKER_CONFIG"], "cli-plugins", f"docker-{name}")
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(installed_client("compose", link.name))

    def __call__(
        self, *words: str, ok: bool = True, stdin: str = "", env: dict[str, str] | None = None, cwd: Path | None = None
    ) -> Result:
        """Runs a command, which must succeed unless ``ok`` is False."""
        process = subprocess.run(
            [self.program, *words],
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
            input=stdin,
            cwd=cwd,
            env=self.env | (env or {}),
        )
        result = Result(process.returncode, process.stdout, process.stderr)
        assert not ok or result.status == 0, f"docker {' '.join(words)}: {result}\n{self.playground.log_tail()}"
        return result


@dataclass(frozen=True)
class ApiResponse:
    """A complete HTTP response."""

    status: int
    headers: http.client.HTTPMessage
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


@dataclass(frozen=True)
class ApiClient:
    """Sends HTTP requests to a Unix socket, each on its own connection."""

    path: Path

    def connect(self) -> socket.socket:
        """Returns a raw connection, which the caller must close."""
        client = socket.socket(socket.AF_UNIX)
        try:
            client.connect(str(self.path))
        except OSError:
            client.close()
            raise
        client.settimeout(COMMAND_TIMEOUT_S)
        return client

    def request(
        self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None, **query: object
    ) -> ApiResponse:
        """Sends a request. A body other than bytes, and parameters other than strings, are encoded as JSON."""
        parameters = {name: value if isinstance(value, str) else json.dumps(value) for name, value in query.items()}
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        connection = http.client.HTTPConnection("docker")
        with self.connect() as connection.sock:
            connection.request(method, f"{path}?{urlencode(parameters)}" if query else path, data, headers or {})
            with connection.getresponse() as response:
                return ApiResponse(response.status, response.headers, response.read())

    def get(self, path: str, **query: object) -> Any:
        """Returns the JSON of a GET request that must succeed."""
        response = self.request("GET", path, None, None, **query)
        assert response.status == 200, response
        return response.json()


def task_socket(task_id: str) -> Path:
    """Returns the path on the host of the Docker socket that a running task has mounted."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited
            path = process / "root/dev/orch/docker.sock"
            if task_id in (process / "mountinfo").read_text() and path.exists():
                return path
    raise AssertionError(f"task {task_id} has no socket")


def host_program(path: Path) -> dict[str, object]:
    """Returns the service settings that run a program of this machine, or skips the test."""
    if not path.exists():
        pytest.skip(f"{path} is missing: tests/long.sh installs it")
    libraries = [f"{directory}:{directory}:ro" for directory in Path("/").glob("lib*")]
    return {"image": "test:1", "entrypoint": ["/program"], "volumes": [f"{path}:/program:ro", *libraries]}


def past(api: ApiClient, since: float, **filters: list[str]) -> list[Any]:
    lines = api.request("GET", "/events", since=since, until=time.time(), filters=filters).body.splitlines()
    return [json.loads(line) for line in lines]


def user_env(playground: Playground, folder: Path, name: str, *options: str) -> dict[str, str]:
    """Creates a user as the documentation says, and returns the variables for docker."""
    env = {"XDG_CONFIG_HOME": str(folder)}
    context = playground.user_context(name, *options)
    playground.orch("context", "import", name, "-", stdin=context, env=env)
    lines = playground.orch("context", "docker-env", name, str(folder / name), env=env).stdout.splitlines()
    return dict(line.removeprefix("export ").split("=") for line in lines) | {"NO_PROXY": "*"}
