"""``--filter`` on lists and prunes."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from orch._images.handle import Images
from orch._networks import Networks
from orch._volumes import Volumes
from orch_cli.main import main
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.node_pb2 import ImagePruneResult, ImageSummary, LocalVolume, NodeCallResult, PruneFilter
from orch_proto.objects_pb2 import NODE_STATE_READY, Config, Network, Node, Object, Secret, Service, Stack, Task
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from support.cli.fake_control import CliResult, FakeControl, orch, serving

LABELS = {"first": {"tier": "web", "keep": "yes"}, "second": {"tier": "web"}}


def named(kind: Any) -> list[Any]:
    items = [kind(id=f"{name}-id") for name in LABELS]
    for item, (name, labels) in zip(items, LABELS.items(), strict=True):
        item.spec.annotations.name = name
        item.spec.annotations.labels.update(labels)
    return items


def objects() -> dict[str, list[Any]]:
    """Returns two objects of each kind, which are called ``first`` and ``second``."""
    services, nodes, networks = named(Service), named(Node), named(Network)
    getattr(services[1].spec.mode, "global").SetInParent()
    networks[1].spec.driver = "bridge"
    services[0].spec.task.networks.add(target="first-id")
    nodes[0].role = NODE_ROLE_MANAGER
    tasks = []
    for node, (name, labels) in zip(nodes, LABELS.items(), strict=True):
        node.description.hostname, node.status.state = name, NODE_STATE_READY
        task = Task(id=f"{name}-task", service_id="first-id", service_name=name, slot=1, node_id="first-id")
        task.service_labels.update(labels)
        task.desired_state = task.status.state = types.TASK_STATE_RUNNING
        task.status.container.container_id = name
        task.spec.container.image = f"{name}:latest"
        tasks.append(task)
    tasks[0].networks.add(network_id="first-id")
    tasks[0].spec.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source="data", target="/data")
    tasks[0].status.ports.add(target_port=80, published_port=8080, protocol=types.PORT_PROTOCOL_TCP)
    tasks[1].spec.container.labels["own"] = "1"
    tasks[1].meta.created_at_unix_ms = 1000
    tasks[1].status.state, tasks[1].status.container.exit_code = types.TASK_STATE_FAILED, 3
    stack = Stack(id="shop")
    return {"service": services, "node": nodes, "network": networks, "task": tasks, "stack": [stack]} | {
        "secret": named(Secret),
        "config": named(Config),
    }


def stored(kind: types.ObjectKind.ValueType) -> dict[str, Object]:
    word = types.ObjectKind.Name(kind).removeprefix("OBJECT_KIND_").lower()
    return {item.id: Object(**{word: item}) for item in objects()[word]}


class TwoOfEach(FakeControl):
    """A manager that lists all its `objects`, so that any filtering is the command's."""

    async def List(self, request: Any, context: Any) -> Any:  # noqa: N802, ARG002 - gRPC's
        return control.ListResponse(objects=stored(request.kind).values())

    async def Get(self, request: Any, context: Any) -> Any:  # noqa: N802, ARG002 - gRPC's
        return control.GetResponse(object=stored(request.kind)[request.reference])

    async def ListTeams(self, request: Any, context: Any) -> Any:  # noqa: N802, ARG002 - gRPC's
        return control.ListTeamsResponse()

    async def CallNodes(self, request: Any, context: Any) -> Any:  # noqa: N802, ARG002 - gRPC's
        result = NodeCallResult()
        if request.call.HasField("volume_list"):
            result.volume_list.volumes.extend(LocalVolume(name=name, labels=LABELS[name]) for name in LABELS)
            result.volume_list.volumes[0].used_by.append("first.1")
        else:
            result.image_list.images.extend(
                [
                    ImageSummary(id="a", references=["first:1", "other/first:1"], labels=LABELS["first"]),
                    ImageSummary(id="b", references=["second:1"], created_at_unix_ms=2**42),
                    ImageSummary(id="c"),
                ]
            )
        return control.CallNodesResponse(answers=[control.NodeResponse(node_id="first-id", result=result)])


def run(directory: Path, line: str) -> CliResult:
    async def scenario() -> CliResult:
        async with serving(directory, TwoOfEach()) as host:
            return await orch("--host", host, *line.split())

    return asyncio.run(scenario())


def shown(directory: Path, command: str, filters: str) -> str:
    field = {"node ls": "Hostname", "image ls": "Repository"}.get(command, "Name")
    options = " ".join(f"-f {each}" for each in filters.split())
    result = run(directory, f"{command} --format {{{{.{field}}}}} {options}")
    assert result.status == 0, result.err
    return " ".join(name.removesuffix(".1") for name in result.out.split())


@pytest.mark.parametrize(
    "command",
    [
        *("service ls", "stack services shop", "secret ls", "config ls", "network ls", "volume ls", "node ls"),
        *("ps -a", "service ps first-id", "stack ps shop", "node ps first-id"),
    ],
)
def test_all_labels_and_any_name_must_match(tmp_path: Path, command: str) -> None:
    """As in Docker, repeating ``label`` narrows a list, and repeating another key widens it."""
    assert shown(tmp_path, command, "label=tier=web label=keep") == "first"
    assert shown(tmp_path, command, "name=fir name=sec") == "first second"
    assert shown(tmp_path, command, "name=sec label=keep") == ""


@pytest.mark.parametrize(
    ("command", "filters", "expected"),
    [
        ("service ls", "mode=global", "second"),
        ("service ls", "name=econd", ""),
        ("service ls", "id=fi", "first"),
        ("secret ls", "names=fi names=second", "second"),
        ("node ls", "node.label=keep", "first"),
        ("node ls", "role=manager membership=accepted", "first"),
        ("network ls", "driver=bridge scope=local type=custom", "second"),
        ("network ls", "scope=swarm", "first"),
        ("network ls", "dangling=true", "second"),
        ("volume ls", "dangling=true driver=local", "second"),
        ("volume ls", "name=d$", "second"),
        ("image ls", "reference=f*", "first"),
        ("image ls", "dangling=true", "<none>"),
        ("image ls", "label=keep", "first other/first"),
        ("image ls", "dangling=false until=1h", "first other/first"),
        ("ps", "status=exited exited=3", "second"),
        ("ps -a", "name=^second.1$", "second"),
        ("ps -a", "label=own label=tier", "second"),
        ("ps -a", "ancestor=first network=first volume=data publish=8080 expose=80 health=none is-task=true", "first"),
        ("ps -a", "since=first-task", "second"),
        ("ps -a", "before=second-task", "first"),
    ],
)
def test_keys_have_dockers_meaning(tmp_path: Path, command: str, filters: str, expected: str) -> None:
    """Each list takes the keys of its Docker counterpart."""
    assert shown(tmp_path, command, filters) == expected


@pytest.mark.parametrize(
    ("line", "named_in_error"),
    [
        ("volume ls -f colour=red", "dangling, driver, label, name"),
        ("node ls -f role=boss", "manager, worker"),
        ("events -f scope=swarm", "service, stack, type"),
        ("volume prune --filter until=24h", "label, label!"),
        ("volume prune --filter label!=", "no value"),
        ("network prune --filter until=", "no value"),
        ("image prune --filter reference=old", "label, label!, until"),
        ("system prune --filter until=soon", "soon"),
        ("builder prune --filter until=24h", "cannot be filtered"),
    ],
)
def test_a_filter_that_cannot_be_honoured_is_refused(
    line: str, named_in_error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command fails before it connects, so a prune removes nothing."""
    assert main(["--host", "unix:///nowhere", *line.split()]) == 1
    assert named_in_error in capsys.readouterr().err


@pytest.mark.parametrize("group", ["image", "system", "network", "volume"])
def test_prunes_pass_on_their_filters(tmp_path: Path, group: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The build cache cannot be filtered, so a filtered ``system prune`` leaves it alone."""
    conditions = []

    async def prune(self: object, *, only: PruneFilter | None = None, **_: object) -> object:
        conditions.append(only)
        return ImagePruneResult() if isinstance(self, Images) else []

    for kind in (Images, Networks, Volumes):
        monkeypatch.setattr(kind, "prune", prune)
    monkeypatch.setattr(Images, "prune_build_cache", prune)
    assert run(tmp_path, f"{group} prune --filter label=old --filter label!=keep").status == 0
    assert conditions
    assert all(each == PruneFilter(labels=["old"], excluded_labels=["keep"]) for each in conditions)
