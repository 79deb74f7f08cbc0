"""Connects the Python client to a simulated cluster."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

import orch
from orch_cli.output.services import replicas_text
from orch_docker.service_to_docker import service_status_document
from orch_model.services.task_counts import count_tasks, down_nodes
from orch_proto.objects_pb2 import Node, Task
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from support.simulation.shop_harness import Cluster
from support.simulation.virtual_time import LoopClock


@pytest.fixture(autouse=True)
def virtual_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    def unix_ms() -> int:
        return LoopClock(asyncio.get_running_loop()).unix_ms()

    monkeypatch.setattr("orch._convergence.wait.TICK_S", 1)
    clock = SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time(), time=lambda: unix_ms() / 1000)
    for module in ("_convergence.wait", "_convergence.atomic", "_stacks"):
        monkeypatch.setattr(f"orch.{module}.time", clock)
    for module in ("_nodes", "_services", "_stacks", "_status"):
        monkeypatch.setattr(f"orch.{module}.now_unix_ms", unix_ms)


class _Control:
    """Calls the manager's handlers in place of a gRPC stub."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(request: Any, **_: Any) -> Any:
            calling_as(LOCAL, f"Control/{method}")
            return getattr(self._cluster.manager.control, method)(request, SimpleNamespace(invocation_metadata=tuple))

        return call


def client(cluster: Cluster) -> orch.Client:
    connection = cast("Any", SimpleNamespace(control=_Control(cluster), on_notice=print))
    connection.allowing_stale = lambda: connection
    handles = {"services": orch.Services, "stacks": orch.Stacks, "nodes": orch.Nodes, "containers": orch.Containers}
    handles |= {
        "jobs": orch.Jobs,
        "cluster": orch.ClusterHandle,
        "volumes": orch.Volumes,
        "operations": orch.Operations,
    }
    return cast("orch.Client", SimpleNamespace(**{name: handle(connection) for name, handle in handles.items()}))


def listed(cluster: Cluster) -> tuple[str, int]:
    """Returns the replicas in `orch service ls`, and the running tasks in `docker service ls`."""
    counts = count_tasks(cluster.web, cluster.store.all(Task), down_nodes(cluster.store.all(Node)))
    return replicas_text(cluster.web, counts), service_status_document(cluster.web, counts)["RunningTasks"]
