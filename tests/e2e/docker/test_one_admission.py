"""Sends one table of services through every entry point. Each must store an equivalent service, or refuse it alike."""

import asyncio
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import grpc.aio
import pytest
from google.protobuf import text_format

import orch
from orch_manager.admission.equivalence import with_current_spelling
from orch_manager.stacks.changes import field_changes
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from support.cluster.playground_driver import Playground, Result, wait_for
from support.docker.clients import ApiClient, DockerCli

pytestmark = [pytest.mark.guarantee("access control cannot be bypassed"), pytest.mark.guarantee("Docker images run")]


@dataclass(frozen=True)
class Row:
    """One service in the notation of each entry point. None means that the entry point cannot express it."""

    #: Keys of a service in a stack file, in YAML's flow style.
    compose: str
    #: Options of ``service create``.
    service: str | None
    #: Options of ``run``.
    run: str | None
    #: Fields of `ServiceSpec`, in protobuf's text format.
    fields: str
    #: Words that every refusal contains. Empty if the service is valid.
    refusal: str = ""
    #: The entry points whose own program refuses or drops the value, so that it never reaches orch.
    skipped: tuple[str, ...] = ()


def container(fields: str) -> str:
    return f"task {{ container {{ {fields} }} }}"


def port(number: int, protocol: str, refusal: str, *, run: bool = True) -> Row:
    flags = f"-p {number}:80/{protocol}"
    fields = f"published_port: {number} target_port: 80 protocol: PORT_PROTOCOL_{protocol.upper()}"
    compose = f'ports: ["{number}:80/{protocol}"]'
    return Row(compose, flags, flags if run else None, f"endpoint {{ ports {{ {fields} }} }}", refusal)


def same_flags(compose: str, flags: str, fields: str, refusal: str = "", skipped: tuple[str, ...] = ()) -> Row:
    return Row(compose, flags, flags, container(fields), refusal, skipped)


#: These rows are in the default run.
QUICK = {"the manager's port": port(2377, "tcp", "port 2377/tcp is reserved for the managers")}
ROWS = QUICK | {
    "plain": Row("", "", "", ""),
    "process": same_flags(
        "environment: [A=1], user: '7', working_dir: /w, hostname: h, read_only: true, init: true",
        "-e A=1 -u 7 -w /w --hostname h --read-only --init",
        "env: 'A=1' user: '7' working_dir: '/w' hostname: 'h' read_only_root: true init: true",
    ),
    "capabilities": same_flags("cap_drop: [chown]", "--cap-drop chown", "cap_drop: 'CAP_CHOWN'"),
    "port": port(18231, "tcp", "", run=False),
    "limits": Row(
        "deploy: {resources: {limits: {memory: 64M, cpus: '0.5'}}}",
        "--limit-memory 64m --limit-cpu 0.5",
        "-m 64m --cpus 0.5",
        "task { resources { limits { memory_bytes: 67108864 nano_cpus: 500000000 } } }",
    ),
    "restart and placement": Row(
        "deploy: {restart_policy: {condition: on-failure, delay: 2s}, placement: {constraints: [node.role==manager]}}",
        "--restart-condition on-failure --restart-delay 2s --constraint node.role==manager",
        None,
        "task { restart { condition: RESTART_CONDITION_ON_FAILURE delay_ms: 2000 }"
        " placement { constraints: 'node.role==manager' } }",
    ),
    "tmpfs": Row(
        "volumes: [{type: tmpfs, target: /t}]",
        "--mount type=tmpfs,dst=/t",
        "--tmpfs /t",
        container("mounts { type: MOUNT_TYPE_TMPFS target: '/t' }"),
    ),
    "the join port": port(2378, "tcp", "port 2378/tcp is reserved"),
    "the metrics port": port(9323, "tcp", "port 9323/tcp is reserved"),
    "the overlay's port": port(4789, "udp", "port 4789/udp is reserved"),
    "endless restart delay": Row(
        "deploy: {restart_policy: {delay: 2000000h}}",
        "--restart-delay 2000000h",
        None,
        f"task {{ restart {{ delay_ms: {2**63 - 1} }} }}",
        "must be at most 36525d",
    ),
    "huge reservation": Row(
        "deploy: {resources: {reservations: {memory: 900G}}}",
        "--reserve-memory 900G",
        None,
        f"task {{ resources {{ reservations {{ memory_bytes: {900 << 30} }} }} }}",
        "reserves 900.0 GiB of memory",
    ),
    "tiny limit": Row(
        "deploy: {resources: {limits: {memory: 1k}}}",
        "--limit-memory 1k",
        "-m 1k",
        "task { resources { limits { memory_bytes: 1024 } } }",
        "must be at least 4 MiB",
    ),
    "relative directory": same_flags("working_dir: w", "-w w", "working_dir: 'w'", "'w' is not an absolute path"),
    "hostname": same_flags("hostname: a b", "--hostname 'a b'", "hostname: 'a b'", "'a b' is not a valid hostname"),
    "placeholder": same_flags(
        "environment: ['A={{.Task.No}}']", "-e A={{.Task.No}}", "env: 'A={{.Task.No}}'", "not a valid placeholder"
    ),
    "capability": same_flags("cap_add: [FLY]", "--cap-add FLY", "cap_add: 'FLY'", "capability"),
    "signal": same_flags("stop_signal: SIGNO", "--stop-signal SIGNO", "stop_signal: 'SIGNO'", "SIGNO"),
    "sysctl": Row(
        "sysctls: {vm.swappiness: 1}",
        "--sysctl vm.swappiness=1",
        None,
        container("sysctls { key: 'vm.swappiness' value: '1' }"),
        "vm.swappiness",
    ),
    "extra host": Row(
        "extra_hosts: ['db:nowhere']",
        "--host db:nowhere",
        "--add-host db:nowhere",
        container("hosts { hostname: 'db' address: 'nowhere' }"),
        "'nowhere' is not a valid IP address",
        ("docker service create", "docker run"),
    ),
    "constraint": Row(
        "deploy: {placement: {constraints: [node.role]}}",
        "--constraint node.role",
        None,
        "task { placement { constraints: 'node.role' } }",
        "constraint",
    ),
    "cpuset": Row("cpuset: all", None, None, "task { resources { limits { cpuset: 'all' } } }", "not a valid CPU set",
                  ("docker stack deploy",)),
    "privileged with userns": Row(
        "privileged: true, userns: true",
        None,
        None,
        container("privileges { privileged: true } namespaces { user: 'private' }"),
        "cannot be combined with userns",
        ("docker stack deploy",),
    ),
}  # fmt: skip


class EntryPoints:
    """Writes a row as the service ``NAME_web``. Each method returns the refusal, or an empty string."""

    def __init__(self, playground: Playground, docker: DockerCli, row: Row) -> None:
        self._playground, self._row = playground, row
        self._programs: dict[str, Callable[..., Result]] = {"orch": playground.orch, "docker": docker}

    def all(self) -> Iterator[tuple[str, Callable[[str], str]]]:
        for program in self._programs:
            yield f"{program} stack deploy", partial(self._deploy, program)
            if self._row.service is not None:
                yield f"{program} service create", partial(self._start, program, "service create", self._row.service)
            if self._row.run is not None:
                yield f"{program} run", partial(self._start, program, "run", self._row.run)
        for method in ("create", "update", "stack"):
            yield f"python {method}", partial(self._python, method)

    def _call(self, program: str, *words: str) -> str:
        result = self._programs[program](*words, ok=False)
        return result.stderr + result.stdout if result.status else ""

    def _deploy(self, program: str, name: str) -> str:
        keys = f"image: 'test:1', command: ['true'], {self._row.compose}"
        if "deploy:" not in keys:  # Without it, only orch would let the service finish.
            keys = f"deploy: {{replicas: 1}}, {keys}"
        return self._call(
            program, "stack", "deploy", "-d", "-c", self._playground.file(f"services: {{web: {{{keys}}}}}"), name
        )

    def _start(self, program: str, command: str, flags: str, name: str) -> str:
        options = ("-d", "--name", f"{name}_web", *shlex.split(flags))
        return self._call(program, *command.split(), *options, "test:1", "true")

    def _python(self, method: str, name: str) -> str:
        plain = ServiceSpec(
            annotations={"name": f"{name}_web"}, task={"container": {"image": "test:1", "args": ["true"]}}
        )
        spec = text_format.Merge(self._row.fields, ServiceSpec.FromString(plain.SerializeToString()))

        host = f"unix://{self._playground.node.manager_socket}"

        async def write() -> None:
            async with orch.connect(host) as cluster:
                await cluster.services.create(spec if method == "create" else plain)
                if method == "update":
                    await cluster.services.edit(f"{name}_web", lambda stored: stored.CopyFrom(spec))

        async def apply() -> None:
            async with orch.connect_control(host) as stub:
                await stub.ApplyStack(ApplyStackRequest(spec=StackSpec(name=name, services=[spec])))

        try:
            asyncio.run(apply() if method == "stack" else write())
        except (orch.OrchError, grpc.aio.AioRpcError) as error:
            return str(error)
        return ""


def stored_service(playground: Playground, name: str) -> Service | None:
    """Returns the service or standalone container ``NAME_web``, if it exists."""

    async def read() -> Service:
        async with orch.connect(f"unix://{playground.node.manager_socket}") as cluster:
            return await cluster.services.get(f"{name}_web")

    try:
        return asyncio.run(read())
    except orch.NotFound:
        return None


def comparable(stored: ServiceSpec) -> ServiceSpec:
    """Returns a spec without what depends on the kind of command: names, labels, and how containers differ."""
    spec = ServiceSpec(task=stored.task, endpoint=stored.endpoint, mode=stored.mode)
    spec.task.ClearField("networks")  # stacks and containers have a default network
    spec.task.container.ClearField("labels")
    if stored.task.HasField("standalone"):  # it stays on its node, does not restart and has no load balancer
        for field in ("standalone", "restart", "force_update"):
            spec.task.ClearField(field)
        spec.task.placement.ClearField("constraints")
        spec.task.container.ClearField("stop_delay_ms")
        spec.endpoint.ClearField("mode")
    return spec


def markers_of(name: str) -> list[pytest.MarkDecorator]:
    """CI tries every valid row, but only a sample of the refusals to save time."""
    if name in QUICK:
        return []
    if not ROWS[name].refusal or name in ("endless restart delay", "tiny limit", "capability"):
        return [pytest.mark.slow]
    return [pytest.mark.long]


@pytest.mark.parametrize("row", [pytest.param(row, id=name, marks=markers_of(name)) for name, row in ROWS.items()])
def test_every_entry_point_agrees(playground: Playground, docker: DockerCli, api: ApiClient, row: Row) -> None:
    """A valid service is stored alike, and an invalid one is refused for the same reason and leaves no service."""
    outcomes: dict[str, str] = {}
    first: ServiceSpec | None = None
    for number, (entry_point, write) in enumerate(EntryPoints(playground, docker, row).all()):
        if entry_point in row.skipped:
            continue
        name = f"same{number}"
        refusal = write(name)
        stored = stored_service(playground, name)
        remove(playground, api, name)
        if row.refusal:
            is_stored = stored is not None and (entry_point != "python update" or stored.HasField("previous"))
            if row.refusal not in refusal or is_stored:
                outcomes[entry_point] = refusal or "accepted"
        elif stored is None or refusal:
            outcomes[entry_point] = refusal
        else:
            spec = comparable(stored.spec)
            first = first or spec
            if with_current_spelling(spec, first) != first:
                outcomes[entry_point] = str(
                    [
                        (item.path, item.old_value, item.new_value)
                        for item in field_changes(first, with_current_spelling(spec, first))
                    ]
                )
    assert not outcomes, "\n".join(f"{entry_point}: {outcome}" for entry_point, outcome in outcomes.items())


def remove(playground: Playground, api: ApiClient, name: str) -> None:
    """Removes the service or container, and the stack that it may belong to."""
    api.request("DELETE", f"/services/{name}_web")
    api.request("DELETE", f"/containers/{name}_web", force="1")
    api.request("DELETE", f"/networks/{name}_default")
    wait_for(lambda: stored_service(playground, name) is None, f"{name}_web to be removed")
