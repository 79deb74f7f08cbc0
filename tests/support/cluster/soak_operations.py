"""The everyday operations that test_soak.py repeats. Each leaves the cluster as it found it."""

import asyncio
import io
import json
import tarfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

import aiohttp

import orch
from orch_model.templates.placeholders import container_id
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import NetworkSpec, NodeSpec
from support.cluster.playground_driver import Playground, is_up

#: Each probe prints a page, as `curl` does, and adds a byte to a file that counts the probes.
LASTING = """
x-quick: &quick {image: "test:1", stop_signal: KILL, x-orch: {stop_delay: 0s}}
services:
  probed:
    <<: *quick
    healthcheck: {test: "echo >>/probes; printf %4000s x", timeout: 1m}
    deploy: {mode: global}
  host:
    <<: *quick
    command: [sh, -c, "echo started; exec sleep infinity"]
    deploy: {mode: global}
  scaled: {<<: *quick, deploy: {update_config: {monitor: 0s}}}
  crashing: {<<: *quick, deploy: {restart_policy: {delay: 0s}}}
"""
PASSING = """
services:
  web:
    image: test:1
    environment: {RELEASE: "${RELEASE}"}
    stop_signal: KILL
    x-orch: {stop_delay: 0s}
    ports: ["8057:80"]
    configs: [page]
    healthcheck: {test: [CMD, "true"], interval: 1s, timeout: 1m}
    deploy:
      replicas: 2
      update_config: {parallelism: 0, monitor: 0s}
      rollback_config: {parallelism: 0, monitor: 0s}
configs:
  page: {content: hello}
"""
JOB = """
services:
  job:
    image: test:1
    command: ["true"]
    volumes: ["results:/results"]
    deploy: {mode: replicated-job}
volumes:
  results: {name: results}
"""
LIMIT_S = 120


@dataclass(frozen=True)
class Clients:
    """The connections to a playground that runs the stack ``lasting``."""

    playground: Playground
    cluster: orch.Client
    #: The Docker API of the first node.
    docker: aiohttp.ClientSession
    #: For the metrics.
    http: aiohttp.ClientSession

    async def call(self, method: str, path: str, body: object = None) -> Any:
        """Makes a request of the Docker API that must succeed."""
        async with self.docker.request(method, path, json=body) as response:
            data = await response.read()
            assert response.ok, f"{method} {path}: {response.status} {data!r}"
            return json.loads(data) if data and response.content_type == "application/json" else data

    async def metrics(self, node: int, port: int) -> str:
        async with self.http.get(f"http://{self.playground.node_layout(node).address}:{port}/metrics") as response:
            return await response.text()

    async def running(self, service: str, count: int, *, without: str = "") -> list[Task]:
        """Waits until a service has exactly this many unfinished tasks, and all of them run."""
        async for _ in polling():
            tasks = await self.cluster.tasks.list(service=f"lasting_{service}")
            live = [task for task in tasks if task.status.state <= types.TASK_STATE_RUNNING]
            if len(live) == count and all(is_up(task) and task.id != without for task in live):
                break
        return sorted(live, key=lambda task: task.node_id)

    async def container(self, number: int) -> str:
        """Returns the container ID of a task that stays, on each node in turn."""
        tasks = await self.running("host", len(self.playground.nodes))
        return container_id(tasks[number % len(tasks)])


async def polling() -> AsyncIterator[None]:
    """Yields at short intervals, and fails after `LIMIT_S`."""
    deadline = asyncio.get_running_loop().time() + LIMIT_S
    while asyncio.get_running_loop().time() < deadline:
        yield
        await asyncio.sleep(0.1)
    raise TimeoutError


def load(text: str, name: str, release: int = 0) -> orch.LoadedStack:
    return orch.load_stack(io.BytesIO(text.encode()), name=name, environment={"RELEASE": str(release)})


async def stacks(clients: Clients, number: int) -> None:
    """Deploys, updates, rolls back and removes a stack."""
    cluster, name = clients.cluster, f"passing{number}"
    for release in (1, 2):
        await cluster.stacks.wait_converged(await cluster.stacks.deploy(load(PASSING, name, release)))
    if number % 2:
        await cluster.stacks.wait_converged(await cluster.stacks.rollback(name))
    else:
        await cluster.services.wait_converged((await cluster.services.rollback(f"{name}_web")).value, rolling_back=True)
    await cluster.stacks.remove(name)


async def jobs(clients: Clients, number: int) -> None:
    cluster, name = clients.cluster, f"job{number}"
    await cluster.stacks.wait_converged(await cluster.stacks.deploy(load(JOB, name)))
    await cluster.stacks.remove(name)


async def scale(clients: Clients, number: int) -> None:
    for replicas in (2, 1):
        await clients.cluster.services.scale("lasting_scaled", replicas)
        await clients.running("scaled", replicas)


async def crashes(clients: Clients, number: int) -> None:
    (task,) = await clients.running("crashing", 1)
    await clients.cluster.tasks.kill(task.id)
    await clients.running("crashing", 1, without=task.id)


async def run(clients: Clients, number: int) -> None:
    """Does what ``orch run --rm -v`` does, with a command that fails every other time."""
    spec = orch.container_spec("test:1", ["sh", "-c", f"echo {number} >/data/last; exit {number % 2}"])
    spec.task.standalone.auto_remove = True
    spec.task.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source="data", target="/data")
    async with clients.cluster.containers.create(spec) as container:
        async with clients.cluster.tasks.attach(container.task.id) as process:
            await container.start()
            assert (await process.communicate()).exit_code == number % 2
        await container.wait("removed")


async def docker_run(clients: Clients, number: int) -> None:
    """Does what ``docker run --rm -v`` does, and hangs up as soon as it has the status."""
    host = {"AutoRemove": True, "Binds": ["backup:/data"]}
    created = await clients.call("POST", "/containers/create", {"Image": "test:1", "Cmd": ["true"], "HostConfig": host})
    path = f"/containers/{created['Id']}"
    async with clients.docker.post(f"{path}/wait?condition=removed") as waiting:
        await clients.call("POST", f"{path}/start")
        assert json.loads(await waiting.content.readline()) == {"StatusCode": 0}
        waiting.close()


async def execs(clients: Clients, number: int) -> None:
    container = await clients.container(number)
    assert (await clients.cluster.tasks.exec(container, ["cat"], input=b"hello")).stdout == b"hello"
    created = await clients.call("POST", f"/containers/{container}/exec", {"Cmd": ["echo", "hi"], "AttachStdout": True})
    assert b"hi" in await clients.call("POST", f"/exec/{created['Id']}/start", {})


async def logs(clients: Clients, number: int) -> None:
    """Reads logs to their end, and abandons streams that follow them."""
    assert [line async for line in clients.cluster.tasks.logs("lasting_host")]
    async with aclosing(clients.cluster.tasks.logs(stack="lasting", follow=True)) as lines:
        await anext(lines)
    async with clients.docker.get(f"/containers/{await clients.container(number)}/logs?stdout=1&follow=1") as response:
        assert await response.content.readany()


async def copies(clients: Clients, number: int) -> None:
    container, archive = await clients.container(number), io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("copied"))
    await clients.cluster.tasks.copy_to(container, "/", archive.getvalue())
    assert b"copied" in await clients.call("GET", f"/containers/{container}/archive?path=/copied")


async def backups(clients: Clients, number: int) -> None:
    """Imports an archive into a new volume, exports it and removes the volume."""
    volumes, name, archive = clients.cluster.volumes, f"restored{number}", io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("saved"))
    archive.seek(0)
    nodes = clients.playground.nodes
    await volumes.import_archive(name, archive, node=nodes[number % len(nodes)].hostname)
    assert b"saved" in b"".join([chunk async for chunk in volumes.export(name)])
    await volumes.remove(name)


async def objects(clients: Clients, number: int) -> None:
    """Creates and removes a secret, a config, a network and a volume."""
    cluster, name = clients.cluster, f"object{number}"
    for handle in (cluster.secrets, cluster.configs):
        await handle.create(name, b"x" * 100)
        await handle.remove(name)
    await cluster.networks.create(NetworkSpec(annotations=types.Annotations(name=name)))
    await cluster.networks.remove(name)
    await clients.call("POST", "/volumes/create", {"Name": name})
    await clients.call("DELETE", f"/volumes/{name}")


async def node_updates(clients: Clients, number: int) -> None:
    def relabel(spec: NodeSpec) -> None:
        spec.annotations.labels["note"] = f"{number:2000}"

    for node in clients.playground.nodes:
        await clients.cluster.nodes.edit(node.hostname, relabel)


async def watchers(clients: Clients, number: int) -> None:
    """Abandons streams of events, statistics and progress, each after a different time."""

    async def read(stream: Any) -> None:
        async with aclosing(stream):
            async for _ in stream:
                pass

    cluster, container = clients.cluster, await clients.container(number)
    readers = [
        asyncio.create_task(work)
        for work in (
            read(cluster.cluster.events()),
            read(cluster.cluster.object_events(follow=True)),
            read(cluster.stacks.wait("lasting")),
            clients.call("GET", "/events"),
            clients.call("GET", f"/containers/{container}/stats"),
            clients.call("POST", f"/containers/{container}/wait"),
        )
    ]
    await asyncio.wait(readers, timeout=number % 20 / 100)
    for reader in readers:
        reader.cancel()
    results = await asyncio.gather(*readers, return_exceptions=True)
    assert not [result for result in results if isinstance(result, Exception)]


async def polls(clients: Clients, number: int) -> None:
    """Scrapes the metrics, and lists what a proxy lists."""
    await clients.metrics(1, 9324)
    for node in clients.playground.nodes:
        await clients.metrics(node.number, 9323)
    for path in ("/services", "/tasks", "/networks", "/nodes", "/containers/json"):
        await clients.call("GET", path)


OPERATIONS: dict[str, Callable[[Clients, int], Awaitable[None]]] = {
    operation.__name__: operation
    for operation in (
        *(stacks, jobs, scale, crashes, run, docker_run),
        *(execs, logs, copies, backups, objects, node_updates, watchers, polls),
    )
}
