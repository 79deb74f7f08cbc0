"""Nothing grows with the number of everyday operations.

``ORCH_SOAK_COUNT`` says how often each operation runs, and ``ORCH_SOAK_ONLY`` selects some, separated by commas.
A warm-up is followed by three equal phases. A leak grows in each of them, whereas a cache fills up and noise varies.
With a count of a few hundred, caches are still filling in the last phase, and the test can fail.
"""

import asyncio
import os
import re
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields
from itertools import pairwise
from pathlib import Path

import aiohttp
import pytest

import orch
from orch_playground.layout import NodeLayout
from orch_playground.power import processes_of_part
from orch_proto import defaults
from orch_proto.types_pb2 import ObjectKind
from orch_support.cancellation import TaskGroup
from support import leaks
from support.cluster.playground_driver import MODULES, Playground, unique_subnet
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.soak_operations import LASTING, OPERATIONS, Clients, load

COUNT = int(os.environ.get("ORCH_SOAK_COUNT", "2000"))
SELECTED = os.environ.get("ORCH_SOAK_ONLY", ",".join(OPERATIONS)).split(",")
PHASES = 4
#: Per node and phase, however small the count is. They print 2 MB.
LEAST_PROBES = 500
#: By how much a figure may grow in every phase, by the last word of its name. Any other figure may not grow.
NOISE = {"memory": 768 * 1024, "bytes": 256 * 1024, "size": 256, "descriptors": 2, "threads": 2}
#: The leader keeps the entries since its last snapshot in memory. Once it has taken two, that memory is reused.
LOG_ENTRY_BYTES = 2500
#: Logs with size limits that the test does not reach, and the file that counts the probes.
_LOGS = re.compile(r"/(audit|raft)/|\.log$|/probes$")

Sample = Counter[str]


def process_figures(node: NodeLayout) -> Iterator[tuple[str, int]]:
    for part in ("orchd", *MODULES):
        for process in processes_of_part(node, part)[:1]:
            status = dict(line.split(":", 1) for line in Path(f"/proc/{process.pid}/status").read_text().splitlines())
            yield f"{part} pid", process.pid
            yield f"{part} memory", sum(int(status[key].split()[0]) * 1024 for key in ("RssAnon", "VmSwap"))
            yield f"{part} threads", int(status["Threads"])
            yield f"{part} descriptors", len(list(Path(f"/proc/{process.pid}/fd").iterdir()))


def file_figures(node: NodeLayout) -> Iterator[tuple[str, int]]:
    for name, root in (("state", node.state_dir), ("run", node.run_dir)):
        for directory, folders, files in os.walk(root):
            group = "/".join((name, *Path(directory).relative_to(root).parts[:1]))
            if group == "state/logs":
                continue  # They stay for a week, within a budget that the test does not reach.
            if group == "state/manager" and Path(directory).name == "events":
                group = "stored events"
            for path in (Path(directory, entry) for entry in (*folders, *files)):
                with suppress(FileNotFoundError):
                    yield f"{group} files", not re.search(r"/(audit|raft)/", str(path))
                    yield f"{group} bytes", 0 if _LOGS.search(str(path)) else path.lstat().st_size


def node_figures(node: NodeLayout) -> Sample:
    footprint = leaks.node(node)
    kernel = ((field.name, getattr(footprint, field.name).total()) for field in fields(footprint))
    found = Sample()
    for name, value in (*process_figures(node), *file_figures(node), *kernel):
        # Tasks move between nodes, so what belongs to them is added up.
        found[f"{node.hostname} {name}" if name.endswith(("memory", "pid")) else name] += value
    return found


async def measure(clients: Clients) -> Sample:
    playground, found = clients.playground, Sample()
    for node in playground.nodes:
        found.update(await asyncio.to_thread(node_figures, node))
    metrics = await clients.metrics(1, 9324)
    found["metric series"] = len(re.findall(r"^orch_(?!rpc_)", metrics, re.MULTILINE))
    for name, value in re.findall(
        r"^(orch_store_(?:objects\S+|watches)|orch_raft_last_index) (\S+)", metrics, re.MULTILINE
    ):
        found[name] = int(float(value))
    for kind in ("CLUSTER", "NODE", "STACK", "SERVICE", "TASK", "NETWORK", "VOLUME"):
        stored = await asyncio.to_thread(playground.objects, ObjectKind.Value(f"OBJECT_KIND_{kind}"))
        found[f"stored {kind.lower()} size"] = sum(item.ByteSize() for item in stored)
    return found


def changes(samples: list[Sample]) -> dict[str, list[int]]:
    """Returns the values of each figure that has changed."""
    history = {name: [sample[name] for sample in samples] for name in sorted(samples[-1])}
    return {name: values for name, values in history.items() if len(set(values)) > 1}


def growing(samples: list[Sample]) -> list[str]:
    """Returns the figures that grew in every phase."""

    def excess(name: str, before: Sample, after: Sample) -> int:
        allowed = NOISE.get(name.rpartition(" ")[2], 0)
        first, last = before["orch_raft_last_index"], after["orch_raft_last_index"]
        if name.endswith("manager memory"):
            allowed += LOG_ENTRY_BYTES * max(0, min(last, 2 * defaults.SNAPSHOT_INTERVAL_ENTRIES) - first)
        if name == "stored events bytes":  # they stay until they reach their limit
            allowed += max(0, defaults.EVENT_STORE_BYTES - before[name])
        return after[name] - before[name] - allowed

    names = sorted(samples[-1].keys() - {"orch_raft_last_index"})
    return [name for name in names if all(excess(name, *phase) > 0 for phase in pairwise(samples))]


async def probes(clients: Clients) -> int:
    """Returns the number of health probes on the node that has run the fewest."""
    tasks = await clients.running("probed", len(clients.playground.nodes))
    results = [await clients.cluster.tasks.exec(task.id, ["wc", "-c", "/probes"]) for task in tasks]
    return min(int(result.stdout.split()[0]) for result in results)


async def run_phase(clients: Clients, numbers: range) -> None:
    async def repeat(name: str) -> None:
        for number in numbers:
            await OPERATIONS[name](clients, number)
        print(f"{time.strftime('%X')} {name}: {numbers.stop} of {COUNT}", flush=True)

    goal = await probes(clients) + LEAST_PROBES
    async with TaskGroup() as group:
        for name in SELECTED:
            group.create_task(repeat(name))
    while await probes(clients) < goal:  # noqa: ASYNC110 -- no one tells
        await asyncio.sleep(3)


async def soak(playground: Playground) -> list[Sample]:
    connector = aiohttp.UnixConnector(str(playground.node.docker_socket))
    async with (
        orch.connect(f"unix://{playground.node.manager_socket}") as cluster,
        aiohttp.ClientSession("http://docker", connector=connector) as docker,
        aiohttp.ClientSession() as http,
        # A stream keeps the gateway from exiting, as a proxy does.
        docker.get('/events?filters={"type":["plugin"]}', timeout=aiohttp.ClientTimeout()),
    ):
        clients, lasting = Clients(playground, cluster, docker, http), load(LASTING, "lasting")
        for service in lasting.spec.services:
            service.task.restart.max_delay_ms = 1
            if service.task.container.healthcheck.test:  # a short run needs frequent probes
                service.task.container.healthcheck.interval_ms = min(max(COUNT // 4, 10), 1000)
        await cluster.stacks.wait_converged(await cluster.stacks.deploy(lasting))
        samples = []
        for phase in range(PHASES):
            await run_phase(clients, range(COUNT * phase // PHASES, COUNT * (phase + 1) // PHASES))
            samples.append(await measure(clients))
            print(*(f"{name}: {values}" for name, values in changes(samples).items()), sep="\n", flush=True)
        for _ in range(6):  # cleaning up takes a moment
            if growing(samples):
                await asyncio.sleep(5)
                samples[-1] = await measure(clients)
        return samples


@pytest.mark.long
@pytest.mark.timeout(1200 + 15 * COUNT)
def test_nothing_grows(tmp_path: Path, busybox: str) -> None:
    """Memory, descriptors, threads, stored objects, files and kernel objects level off, and no process fails."""
    playground = Playground(f"soak-{os.getpid()}", unique_subnet(7), tmp_path, workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        samples = asyncio.run(soak(playground))
        logs = "".join(node.log_file.read_text(errors="replace") for node in playground.nodes)
    assert not {name: changes(samples)[name] for name in growing(samples)}
    assert not [name for name in changes(samples) if name.endswith(" pid")]
    assert "Traceback" not in logs, logs[logs.find("Traceback") - 500 :][:4000]
