"""A task goes only to a node that can run a platform of its image, however the image was pinned."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest

from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec
from orch_manager.store.schema import copy_of
from orch_manager.store.transaction import Transaction
from orch_manager.upgrade.steps.old_fields_pb2 import OldPlacement
from orch_manager.upgrade.steps.schema_2 import move_image_architectures
from orch_proto.control_pb2 import CHANGE_KIND_NONE, ApplyStackRequest, CreateRequest, Spec
from orch_proto.node_pb2 import NodeCall, NodeCallResult
from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER, ServiceSpec, StackSpec
from orch_proto.types_pb2 import Platform
from support.manager.states import state_of
from support.simulation.agents import SimulatedAgent
from support.simulation.shop_harness import Cluster, edit, roll_back, shop, spread, web_tasks
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

#: node0 is the manager.
NODES = {"node0": "amd64", "node1": "arm64", "node2": "s390x"}
#: The architectures of each tag.
TAGS = {"both": ("amd64", "arm64"), "arm": ("arm64",), "foreign": ("riscv64",)}
BUILT = "sha256:" + "b" * 64


def pin(tag: str) -> str:
    return f"r.example/web@sha256:{str([*TAGS].index(tag)) * 64}"


def of_image(tag: str, fields: str = "") -> StackSpec:
    spec = shop(fields)
    spec.services[0].task.container.image = f"r.example/web:{tag}"
    return spec


class Images:
    """A registry, and what the nodes have pulled from it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.pulled: set[tuple[str, str]] = set()
        self.is_reachable = True
        #: Whether the nodes report platforms.
        self.tells_platforms = True
        #: For each request to the registry, whether it needed the platforms.
        self.lookups: list[bool] = []
        usual_answer = SimulatedAgent._answer

        def answer(agent: SimulatedAgent, call: NodeCall) -> NodeCallResult:
            result = NodeCallResult(call_id=call.call_id, error={"code": "NOT_FOUND", "message": "no such image"})
            if call.HasField("image_resolve"):
                self._resolve(call, result)
            elif call.HasField("image_inspect"):
                self._inspect(agent.node_id, call.image_inspect.reference, result)
            else:
                return usual_answer(agent, call)
            return result

        monkeypatch.setattr(SimulatedAgent, "_answer", answer)

    def _tag(self, reference: str) -> str:
        return next((tag for tag in TAGS if reference in (pin(tag), f"r.example/web:{tag}")), "")

    def _platforms(self, tag: str) -> list[Platform]:
        return [Platform(os="linux", architecture=each) for each in TAGS[tag]] if self.tells_platforms else []

    def _resolve(self, call: NodeCall, result: NodeCallResult) -> None:
        tag = self._tag(call.image_resolve.reference)
        is_needed = call.image_resolve.describe and call.image_resolve.known_digest != pin(tag).partition("@")[2]
        self.lookups.append(is_needed)
        if self.is_reachable:
            result.image_resolve.pinned_reference = pin(tag)
            result.image_resolve.platforms.extend(self._platforms(tag) if is_needed else ())

    def _inspect(self, node_id: str, reference: str, result: NodeCallResult) -> None:
        tag = self._tag(reference)
        if reference in ("r.example/web:built", BUILT):
            result.image_inspect.image.id = BUILT
            result.image_inspect.image.platform.architecture = "arm64"
        elif (node_id, tag) in self.pulled:
            result.image_inspect.image.id = f"sha256:{NODES[node_id]}"
            result.image_inspect.image.references.append(pin(tag))
            result.image_inspect.config_json = b'{"config": {}}'
            result.image_inspect.image.platform.architecture = NODES[node_id]
            result.image_inspect.platforms.extend(self._platforms(tag) if "@" in reference else ())


@pytest.fixture
def images(monkeypatch: pytest.MonkeyPatch) -> Images:
    return Images(monkeypatch)


def simulate(scenario: Callable[[Cluster], Awaitable[None]]) -> None:
    def set_roles(transaction: Transaction) -> None:
        for node_id in NODES:
            node = transaction.edit(Node, node_id)
            node.role = node.spec.desired_role = NODE_ROLE_MANAGER if node_id == "node0" else NODE_ROLE_WORKER
            transaction.update(node)

    async def whole() -> None:
        cluster = Cluster(1)
        for agent in cluster.agents:
            agent.description.platform.architecture = NODES[agent.node_id]
        await cluster.start()
        try:
            await cluster.store.update(set_roles, reason="test")
            await asyncio.sleep(2)
            await scenario(cluster)
        finally:
            await cluster.finish()

    run(whole())


def live_tasks(cluster: Cluster) -> set[str]:
    return {task.id for task in web_tasks(cluster) if task_states.should_run(task)}


def architectures(spec: ServiceSpec) -> tuple[str, ...]:
    return tuple(each.architecture for each in spec.task.image_platforms)


@pytest.mark.parametrize("is_pulled", [False, True])
def test_tasks_use_every_platform_of_the_image_and_no_other(images: Images, *, is_pulled: bool) -> None:
    """The image that an amd64 node has pulled runs on arm64 too. A repeated deploy asks for nothing more."""
    images.pulled = {("node0", "both")} if is_pulled else set()

    async def scenario(cluster: Cluster) -> None:
        await cluster.deploy(of_image("both"))
        assert spread(cluster).keys() == {"node0", "node1"}
        before = cluster.web
        await cluster.deploy(of_image("both"))
        assert cluster.web == before
        # The first deploy also asks for the image's volumes.
        assert images.lookups == ([] if is_pulled else [True, False, False])

    simulate(scenario)


@pytest.mark.usefixtures("images")
def test_the_plan_and_the_waiting_task_name_the_platform() -> None:
    """No node is given the task only to reject it."""

    async def scenario(cluster: Cluster) -> None:
        reason = "image is for linux/riscv64, not for linux/arm64 on 1 node"
        plan = await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=of_image("foreign")))
        assert reason in str(plan.placements)
        await cluster.deploy(of_image("foreign"))
        assert [(task.node_id, reason in task.status.message) for task in web_tasks(cluster)] == [("", True)] * 3

    simulate(scenario)


@pytest.mark.parametrize("is_reachable", [True, False])
def test_a_digest_from_a_client_gets_its_own_platforms(images: Images, *, is_reachable: bool) -> None:
    """Docker's clients send a pin, with the rest of the old spec. It is accepted even if the registry is down."""

    def pin_to_arm(spec: ServiceSpec) -> None:
        spec.task.container.image, spec.task.container.image_digest = "r.example/web:arm", pin("arm")

    async def scenario(cluster: Cluster) -> None:
        await cluster.deploy(of_image("both"))
        images.is_reachable = is_reachable
        await edit(cluster, pin_to_arm)
        assert architectures(cluster.web.spec) == (("arm64",) if is_reachable else ())
        images.lookups.clear()
        await edit(cluster, lambda spec: spec.task.container.env.append("A=1"))
        assert images.lookups == []

    simulate(scenario)


def test_a_worker_cannot_state_the_platforms_of_a_digest(images: Images) -> None:
    """It could otherwise attract every task."""
    images.pulled, images.is_reachable = {("node1", "arm")}, False

    async def scenario(cluster: Cluster) -> None:
        spec = ServiceSpec(annotations={"name": "alone"})
        spec.task.container.image = pin("arm")
        created, _ = await cluster.manager.control.objects.create(CreateRequest(spec=Spec(service=spec)))
        assert isinstance(created, Service)
        assert (created.spec.task.container.image_digest, architectures(created.spec)) == (pin("arm"), ())

    simulate(scenario)


@pytest.mark.parametrize("of_stack", [False, True])
def test_a_rollback_restores_the_platforms_without_the_registry(images: Images, *, of_stack: bool) -> None:
    """They belong to the pin."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.deploy(of_image("arm"))
        await cluster.deploy(of_image("both"))
        images.lookups.clear()
        await (roll_back(cluster) if of_stack else cluster.roll_back())
        assert (spread(cluster), images.lookups) == (Counter(node1=3), [])

    simulate(scenario)


@pytest.mark.parametrize("entry_point", ["deploy", "deploy what has changed", "update"])
def test_learning_the_platforms_is_not_a_change(images: Images, entry_point: str) -> None:
    """A pin that lacks them gets them without a new task, revision or release, and has them after a rollback."""
    on_arm = 'task {placement {constraints: "node.id==node1"}}'
    images.pulled, images.tells_platforms = {("node0", "both")}, False

    def history(cluster: Cluster) -> tuple[object, ...]:
        (stack,) = cluster.store.all(Stack)
        return live_tasks(cluster), cluster.web.revision, cluster.web.previous.number, stack.current.number

    async def scenario(cluster: Cluster) -> None:
        await cluster.deploy(of_image("both", on_arm))
        before = history(cluster)
        images.tells_platforms = True
        if entry_point == "update":
            await edit(cluster, lambda _spec: None)
        else:
            resolve = "always" if entry_point == "deploy" else "changed"
            request = ApplyStackRequest(spec=of_image("both", on_arm), resolve_image=resolve)
            response = await cluster.manager.control.stacks.apply(request)
            assert {change.change for change in response.changes} == {CHANGE_KIND_NONE}
            await asyncio.sleep(15)
        assert (history(cluster), architectures(cluster.web.spec)) == (before, TAGS["both"])
        images.pulled = set()
        await cluster.deploy(of_image("arm", on_arm))
        await roll_back(cluster)
        assert architectures(cluster.web.spec) == TAGS["both"]

    simulate(scenario)


@pytest.mark.usefixtures("images")
def test_the_architecture_that_schema_2_recorded_lasts_as_long_as_its_image() -> None:
    """It restricts the nodes, is not a change for a deploy, and does not restrict the next image."""

    def migrate_from_the_old_form(transaction: Transaction) -> None:
        items = [copy_of(each) for each in (*transaction.all(Service), *transaction.all(Task))]
        for item in items:
            task = item.spec.task if isinstance(item, Service) else item.spec
            task.ClearField("image_platforms")
            task.placement.MergeFromString(OldPlacement(image_architecture="arm64").SerializeToString())
        move_image_architectures(state_of(*items))
        for item in items:
            transaction.update(item)

    async def scenario(cluster: Cluster) -> None:
        await cluster.deploy(of_image("built"))
        before = copy_spec(cluster.web.spec), live_tasks(cluster)
        await cluster.store.update(migrate_from_the_old_form, reason="test")
        await cluster.deploy(of_image("built"))
        await edit(cluster, lambda _spec: None)
        assert (cluster.web.spec, live_tasks(cluster)) == before
        await cluster.scale("shop_web", 5)
        await asyncio.sleep(15)
        assert spread(cluster) == Counter(node1=5)
        await cluster.deploy(of_image("both"))
        assert spread(cluster).keys() == {"node0", "node1"}

    simulate(scenario)
