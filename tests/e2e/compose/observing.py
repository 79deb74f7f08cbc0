"""Takes a project through the steps on one host, and records what its programs and users observe.

projects/NAME/ is the project, and projects/NAME.yml is its scenario. README.md describes the scenario's keys.
"""

import http.client
import os
import re
import shlex
import shutil
import socket
import time
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from e2e.compose.hosts import Compose, Orch, Server
from support.process_state import in_network_namespace

PROJECTS = Path(__file__).with_name("projects")
STEPS = ("up", "change a variable", "edit a mounted file", "edit the source", "restart", "reboot", "remove a service")
_SETTLE_S = 90
#: The user who has checked the project out.
_OWNER = 1000

# Each `show NAME COMMAND` prints one observation. A command that fails means that the project is not ready yet.
_SHELL_FUNCTIONS = r"""
show() { value=$(eval "$2"); printf '%s\t%s\0' "$1" "$value"; }
addresses() { nslookup -type=a "$1." 2>/dev/null | grep -c '^Address: ' || true; }
files() {
    find "$@" | while read -r path; do
        show "owner of $path" 'stat -c %u:%g "$path"'
        show "mode of $path" 'stat -c %A "$path"'
        [ -d "$path" ] || show "content of $path" 'cat "$path" 2>&1 || true'
    done
}
env | while IFS== read -r name text; do show "\$$name" 'echo "$text"'; done
show user id
show directory pwd
show hostname hostname
show "addresses of its hostname" 'addresses "$(hostname)"'
show process "cut -d' ' -f22 /proc/1/stat"
"""


@dataclass
class Record:
    """What happened on one host."""

    #: The observations after each step, by names such as ``web.1: hostname``.
    steps: dict[str, dict[str, str]] = field(default_factory=dict)
    #: What `orch plan` printed before each step that deploys.
    plans: dict[str, str] = field(default_factory=dict)


def read_scenario(name: str) -> dict[str, Any]:
    scenario: dict[str, Any] = yaml.safe_load((PROJECTS / f"{name}.yml").read_text())
    return scenario


def play(host: Compose | Orch, name: str, folder: Path) -> Record:
    """Applies the steps to a copy of a project in `folder`."""
    scenario = read_scenario(name)
    project = _check_out(name, folder, scenario.get("modes", {}))
    services = dict(scenario["services"])
    record, processes = Record(), {}
    try:
        for step in STEPS:
            if step == "restart":
                host.restart(project, list(services))
            elif step == "reboot":
                host.reboot()
            else:
                if step == "remove a service":
                    _remove_service(project, scenario[step])
                    del services[scenario[step]]
                elif step != "up":
                    _edit(project, *scenario[step])
                record.plans[step] = host.plan(project)
                host.up(project)
            seen = _observe_when_ready(host, project, scenario | {"services": services}, step)
            for key in [key for key in seen if key.endswith(": process")]:
                started_at = seen.pop(key)
                seen[key.replace(": process", ": started")] = "no" if processes.get(key) == started_at else "yes"
                processes[key] = started_at
            record.steps[step] = seen
    finally:
        host.down(project)
    return record


def _check_out(name: str, folder: Path, modes: dict[str, str]) -> Path:
    project = shutil.copytree(
        PROJECTS / name, folder / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__")
    )
    for path in (project, *project.rglob("*")):
        os.lchown(path, _OWNER, _OWNER)
        path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)
    for path, mode in modes.items():
        (project / path).chmod(int(mode, 8))
    return project


def _edit(project: Path, file: str, old: str, new: str) -> None:
    text = (project / file).read_text()
    assert old in text, f"{file} does not contain {old!r}"
    (project / file).write_text(text.replace(old, new))


def _remove_service(project: Path, service: str) -> None:
    document = yaml.safe_load((project / "compose.yaml").read_text())
    del document["services"][service]
    (project / "compose.yaml").write_text(yaml.safe_dump(document))


def _observe_when_ready(host: Compose | Orch, project: Path, scenario: dict[str, Any], step: str) -> dict[str, str]:
    deadline = time.monotonic() + _SETTLE_S
    while True:
        try:
            return _observe(host, project, scenario, step.replace(" ", "-"))
        except (AssertionError, OSError, http.client.HTTPException) as error:
            if time.monotonic() > deadline:
                raise AssertionError(f"{type(host).__name__} is not ready after {step!r}: {error}") from error
            time.sleep(0.5)


def _observe(host: Compose | Orch, project: Path, scenario: dict[str, Any], step: str) -> dict[str, str]:
    containers = host.containers(project)
    expected = {
        f"{name}.{number + 1}": service
        for name, service in scenario["services"].items()
        for number in range(service.get("replicas", 1))
    }
    assert containers.keys() == expected.keys(), f"the running containers are {sorted(containers)}"
    seen = {}
    for request in scenario["requests"]:
        answers = {_get(server, request.replace("$STEP", step)) for server in host.servers()}
        seen[f"GET {request}"] = " or ".join(sorted(answers))
    for name, service in expected.items():
        output = host.shell(containers[name], _script(service, step))
        for observation in output.split("\0")[:-1]:
            key, _, value = observation.partition("\t")
            # A container's default hostname is its ID.
            seen[f"{name}: {key}"] = re.sub(r"^[0-9a-f]{12}$", "ID", value)
        # The start time alone is not unique, because orch forks the processes of several tasks in advance.
        seen[f"{name}: process"] += f" in {containers[name]}"
    for port in scenario["ports"]:
        outside = {_is_open(server.address, port) for server in host.servers()}
        inside = {in_network_namespace(each.network_namespace, _is_open, "127.0.0.1", port) for each in host.servers()}
        seen[f"port {port} is open"] = f"from outside: {sorted(outside)}, on the server: {sorted(inside)}"
    return seen


def _script(service: dict[str, Any], step: str) -> str:
    lines = [_SHELL_FUNCTIONS, f"STEP={step}"]
    lines += [shlex.join(["show", key, command]) for key, command in service.get("commands", {}).items()]
    lines += [f"files {path}" for path in service.get("files", ())]
    # An unknown name takes seconds, because the query goes to a name server that the test cannot reach.
    lines += [f"show 'addresses of {name}' 'addresses {name}' &" for name in service.get("names", ())]
    return "\n".join([*lines, "wait"])


def _get(server: Server, request: str) -> str:
    """Sends a request such as ``8080/index.html``. In the answer, CLIENT stands for the sender's address."""
    port, _, path = request.partition("/")
    with closing(http.client.HTTPConnection(server.address, int(port), timeout=10)) as connection:
        connection.request("GET", f"/{path}", headers={"Host": "example.com"})
        client = connection.sock.getsockname()[0]
        with connection.getresponse() as response:
            answer = f"{response.status} {response.read().decode().strip()}"
    assert response.status < 500, f"GET {request}: {answer}"
    return re.sub(rf"{re.escape(client)}\b", "CLIENT", answer)


def _is_open(address: str, port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(2)
        return probe.connect_ex((address, port)) == 0
