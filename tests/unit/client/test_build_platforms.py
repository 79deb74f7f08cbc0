"""The runs of a build that pushes, and their nodes."""

import asyncio
from typing import Any

import pytest

from orch import (
    Build,
    BuildEvent,
    BuildEventKind,
    BuildListing,
    BuildResult,
    BuildSource,
    InvalidArgument,
)
from orch._builds import platforms
from orch_proto.control_pb2 import NodeResponse
from orch_proto.objects_pb2 import NODE_STATE_DOWN, NODE_STATE_READY, Node
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN

FIELDS = ("platform", "push", "names", "earlier", "is_last")


def node(name: str, architecture: str, variant: str = "") -> Node:
    described = {"hostname": name, "platform": {"os": "linux", "architecture": architecture, "variant": variant}}
    return Node(id=name, description=described, status={"state": NODE_STATE_READY})


class EmptySource(BuildSource):
    """Has an empty context."""

    async def listing(self, _context: str, _paths: object, /) -> BuildListing:
        return BuildListing()


class Cluster:
    """Stands in for the connection's handles and for the builders."""

    node_id = "usual"

    def __init__(self) -> None:
        self.nodes = [node("another", "amd64", "v3"), node("usual", "amd64"), node("pi", "arm64")]
        self.runs: list[tuple[str, dict[str, object]]] = []
        self.events: list[BuildEvent] = []
        self.responses: list[NodeResponse] = []

    async def list(self) -> Any:
        return self.nodes

    async def info(self) -> Any:
        return self

    async def team(self) -> str:
        return ""

    async def ask(self, *_: object) -> Any:
        return self.responses

    async def run(
        self, chosen: str | Node, request: dict[str, Any], _source: BuildSource, on_event: Any
    ) -> BuildResult:
        self.runs.append((chosen if isinstance(chosen, str) else chosen.id, {key: request.get(key) for key in FIELDS}))
        await on_event(BuildEvent(BuildEventKind.STARTED, 1, "[1/1] FROM scratch"))
        await on_event(BuildEvent(BuildEventKind.STARTED, 2, "exporting to image"))
        return BuildResult("id", f"digest {len(self.runs)}", {"a/b": [len(self.runs)]})

    def build(self, *names: str, node: str = "", **fields: Any) -> BuildResult:
        build = Build("", platforms=names, **{"image": "a/b", "push": True, **fields})
        connection: Any = self
        return asyncio.run(platforms.build_and_push(connection, build, EmptySource(), node, self.events.append))


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    for handle in ("Objects", "ClusterHandle"):
        monkeypatch.setattr(platforms, handle, lambda connection, *_: connection)
    monkeypatch.setattr(platforms, "run_through_manager", Cluster.run)
    monkeypatch.setattr(platforms, "ask_nodes", Cluster.ask)
    return Cluster()


def test_each_platform_goes_to_a_node_of_its_architecture(cluster: Cluster) -> None:
    """The usual node comes first, and takes what no node can run. A 32-bit node beats a 64-bit one."""
    cluster.build("amd64", "linux/amd64/v3", "linux/arm64", "linux/arm/v7", "386", "linux/s390x")
    assert [node_id for node_id, _ in cluster.runs] == ["usual", "another", "pi", "pi", "usual", ""]
    cluster.nodes.append(node("small", "arm", "v7"))
    cluster.build("linux/arm/v7")
    assert cluster.runs[-1][0] == "small"


def test_nodes_that_are_down_drained_or_not_chosen_do_not_build(cluster: Cluster) -> None:
    """An image that is not pushed stays on the usual node, and a named node builds everything."""
    cluster.build("arm64", push=False, cache_to=["a/cache"])
    cluster.build("arm64", "amd64", node="mine")
    cluster.nodes[2].status.state = NODE_STATE_DOWN
    cluster.build("arm64")
    cluster.nodes[2].status.state = NODE_STATE_READY
    cluster.nodes[2].spec.availability = NODE_AVAILABILITY_DRAIN
    cluster.build("arm64")
    assert [node_id for node_id, _ in cluster.runs] == ["", "mine", "mine", "", ""]


def test_the_runs_form_one_build(cluster: Cluster) -> None:
    """Each gets the manifests of those before it, and gives no local name. Their steps are numbered in one sequence."""
    assert cluster.build("linux/arm64", "linux/amd64", "x86_64").digest == "digest 2"
    assert [options for _, options in cluster.runs] == [
        {"platform": "linux/arm64", "push": ["a/b"], "names": [], "earlier": {}, "is_last": False},
        {"platform": "linux/amd64", "push": ["a/b"], "names": [], "earlier": {"a/b": [1]}, "is_last": True},
    ]
    assert [(event.step, event.text) for event in cluster.events if event.step][1:3] == [
        (2, "[linux/arm64] exporting to image"),
        (3, "[linux/amd64 1/1] FROM scratch"),
    ]


def test_only_a_named_node_names_the_image(cluster: Cluster) -> None:
    """Nobody looks for it on a node that the client has chosen."""
    cluster.build("arm64")
    cluster.build("arm64", node="mine")
    assert [options["names"] for _, options in cluster.runs] == [[], ["a/b"]]


def test_a_base_without_a_name_keeps_the_build_on_the_usual_node(cluster: Cluster) -> None:
    """That is how bake passes on a target that it does not push."""
    cluster.build("arm64", named={"base": "docker-image://sha256:1"})
    cluster.build("arm64", named={"base": "docker-image://a/base@sha256:1"})
    assert [node_id for node_id, _ in cluster.runs] == ["", "pi"]


def test_a_stale_name_that_stays_is_reported(cluster: Cluster) -> None:
    """A node that never had the name is not."""
    for name, code in (("usual", "NOT_FOUND"), ("pi", "UNAVAILABLE")):
        cluster.responses.append(NodeResponse(node_hostname=name, result={"error": {"code": code, "message": "no"}}))
    cluster.build("arm64")
    (warning,) = (event.text for event in cluster.events if event.kind is BuildEventKind.WARNING)
    assert warning.startswith("pi may still have an older a/b (no)")


def test_invalid_pushes_start_no_run(cluster: Cluster) -> None:
    """A later platform is checked before the first is built."""
    with pytest.raises(InvalidArgument, match="not a valid Linux platform"):
        cluster.build("amd64", "windows/amd64")
    with pytest.raises(InvalidArgument, match="no name"):
        cluster.build(image="")
    assert not cluster.runs
