"""A task without a health check is ready when it listens, and a clean exit is no crash."""

import asyncio

import pytest

from orch_manager.state import task_states
from orch_model.services.rollout_warnings import rollout_warnings
from orch_proto.objects_pb2 import Service, Task
from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases.operations import TIMEOUT_S, ChangeLeader, Operation
from support.simulation.releases.pod_harness import Entry, Pods, entry, side, simulated

pytestmark = pytest.mark.usefixtures("virtual_clocks")


def backend(release: int, program: str = "good", *, port: int = 80, replicas: int = 1, **update: str) -> Entry:
    """Returns a service that listens on `port`, and has no route or published port."""
    service = entry("site", release, program)
    service["environment"]["PORT"] = port
    return service | {"deploy": {"replicas": replicas, "update_config": {"order": "stop-first", **update}}}


def published(service: Entry, target: int = 80) -> Entry:
    return service | {"ports": [f"8800:{target}"]}


async def deploy(world: Pods, **services: Entry) -> str:
    """Deploys and returns the result, but does not wait until the tasks have stopped changing."""
    updates = world.api.stacks.wait(await world.submit(**services), timeout_s=TIMEOUT_S)
    return (await Operation().wait(updates)).status


def tasks_of(world: Pods, release: int) -> list[Task]:
    """Returns the tasks of a release of the service web, oldest first."""
    tasks = (task for task in world.store.all(Task) if f"RELEASE={release}" in task.spec.container.env)
    own = (task for task in tasks if task.service_name == "shop_web")
    return sorted(own, key=lambda task: task.meta.created_at_unix_ms)


def awaited(world: Pods, release: int) -> list[list[int]]:
    return [list(task.port_wait.ports) for task in tasks_of(world, release)]


def warnings(world: Pods, release: int) -> list[str]:
    [service] = world.store.find(Service, name="shop_web")
    return list(rollout_warnings(service, tasks_of(world, release), 0))


def backends(world: Pods) -> set[str]:
    """Returns the IDs of the tasks that get traffic."""
    return {each.task_id for node in world.nodes for each in node.backends()}


@simulated
async def test_a_task_that_does_not_listen_yet_holds_back_its_traffic_and_its_dependents(world: Pods) -> None:
    """Even the default condition of `depends_on` waits for the port."""
    proxy = entry("worker", 1, "good") | {"depends_on": ["web"]}
    await world.submit(web=published(backend(1, "starts slowly")), proxy=proxy)
    await asyncio.sleep(15)
    assert ([each.role for each in world.facts.started], backends(world)) == (["site"], set())
    await asyncio.sleep(15)
    assert len(backends(world)) == 2


@simulated
async def test_an_update_waits_for_the_ports_of_the_stable_revision(world: Pods) -> None:
    """The file names no port. The next batch does not start meanwhile, and a rollback waits for its own ports."""
    await world.release(web=backend(1, replicas=2))
    await world.submit(web=backend(2, "starts slowly", replicas=2))
    await asyncio.sleep(15)
    assert backends(world) == {task.id for task in tasks_of(world, 1) if task_states.is_serving(task)} != set()
    assert awaited(world, 2) == [[80]]
    await asyncio.sleep(60)

    assert await world.release(web=backend(3, port=81, replicas=2)) == "done"
    assert awaited(world, 3) == [[80], [81]], "only the first replica waits for a port that is gone"
    assert await world.command("rollback", "web") == "done"
    assert awaited(world, 2)[2:] == [[80], [80]]


@simulated
async def test_only_an_update_waits_for_undeclared_ports(world: Pods) -> None:
    """Such a port may have been opened only once, as by a debugger, so restarts and added replicas ignore it."""
    await deploy(world, web=backend(1, "ends on purpose"))
    await world.submit(web=backend(1, "ends on purpose", replicas=2))
    await asyncio.sleep(40)
    assert len(awaited(world, 1)) > 2
    assert not any(awaited(world, 1))


@simulated
async def test_a_service_with_declared_ports_waits_for_others_only_while_the_old_task_serves(world: Pods) -> None:
    """With stop-first, the wait for a port that the new revision has dropped would be an outage."""
    debugger = side(1)
    debugger["environment"]["PORT"] = 9229
    await world.release(web=published(backend(1)), side=debugger)
    assert await world.release(web=published(backend(2)), side=debugger) == "done"
    assert await world.release(web=published(backend(3, order="start-first")), side=debugger) == "done"
    assert (awaited(world, 2), awaited(world, 3)) == ([[80]], [[80, 9229]])


@simulated
async def test_a_start_first_rollback_waits_for_the_ports_of_the_restored_revision(world: Pods) -> None:
    """The file names no port, as for a backend behind a proxy."""
    for release in (1, 2):
        service = backend(release, port=80 + release, order="start-first")
        service["deploy"]["rollback_config"] = {"order": "start-first"}
        await world.release(web=service)
    assert await world.command("rollback", "web") == "done"
    assert awaited(world, 1)[-1] == [81]


@simulated
async def test_a_closed_port_that_the_stable_revision_served_fails_the_update(world: Pods) -> None:
    """That includes a published port that now leads to the wrong port of the container."""
    settings = {"order": "start-first", "failure_action": "rollback"}
    await world.release(web=published(backend(1, **settings)))
    serving = backends(world)
    assert await world.release(web=published(backend(2, "never listens", **settings))) == "failed"
    assert await world.release(web=published(backend(3, **settings), target=81)) == "failed"
    assert backends(world) == serving


@simulated
async def test_a_revision_remembers_its_ports_without_tasks(world: Pods) -> None:
    """They survive scaling to zero, a new leader and an automatic rollback."""
    await world.release(web=published(backend(1, failure_action="rollback")))
    await world.command("scale", "web", 0)
    await ChangeLeader().run(world)
    assert not tasks_of(world, 1)
    for release in (2, 3):
        assert (
            await world.release(web=published(backend(release, "never listens", failure_action="rollback"))) == "failed"
        )
        await world.command("scale", "web", 0)


@simulated
async def test_a_port_that_never_listened_is_awaited_only_once(world: Pods) -> None:
    """The first deploy succeeds with a warning, and no later update waits for the port."""
    assert await world.release(web=published(backend(1, "never listens"))) == "done"
    [warning] = warnings(world, 1)
    assert "did not listen on port 80 within 1m" in warning
    for release in (2, 3, 4):
        assert await world.release(web=published(backend(release, "never listens"))) == "done"
        assert (awaited(world, release), warnings(world, release)) == ([[]], [])


@simulated
async def test_the_wait_can_be_turned_off_without_replacing_a_task(world: Pods) -> None:
    """Only the next tasks are affected."""
    off = {"x-orch": {"listen_timeout": 0}}
    await world.release(web=published(backend(1)))
    await world.release(web=published(backend(1)) | off)
    assert len(world.facts.started) == 1
    assert await world.release(web=published(backend(2, "never listens")) | off) == "done"
    assert awaited(world, 2) == [[]]


@simulated
async def test_a_longer_timeout_retries_an_update_that_it_has_paused(world: Pods) -> None:
    """That is what the failed task's error advises."""
    await world.release(web=published(backend(1, order="start-first", failure_action="pause")))
    slow = published(backend(2, "starts slowly", order="start-first", failure_action="pause"))
    assert await world.release(web=slow | {"x-orch": {"listen_timeout": "10s"}}) == "failed"
    assert await world.release(web=slow | {"x-orch": {"listen_timeout": "30s"}}) == "done"


def impatient(service: Entry, timeout: str = "5s") -> Entry:
    return published(service) | {"x-orch": {"listen_timeout": timeout}}


async def fail_to_listen(world: Pods, service: Entry) -> None:
    """Deploys a service that misses its listen timeout, and checks that the deploy and the status name the port."""
    await world.release(web=published(backend(1)))
    result = await Operation().wait(world.api.stacks.wait(await world.submit(web=service), timeout_s=60))
    assert result.status == "failed"
    assert result.text.count("listen on port 80 within 5s") == 1
    assert "listen on port 80 within 5s" in str(await world.api.cluster.status("shop"))


@simulated
async def test_a_paused_update_lets_an_overdue_task_finish_starting(world: Pods) -> None:
    """It may be upgrading its data. Once it listens, it gets traffic, and the same deploy succeeds."""
    slow = impatient(backend(2, "starts slowly", failure_action="pause"))
    await fail_to_listen(world, slow)
    assert not backends(world)
    await asyncio.sleep(30)
    [task] = tasks_of(world, 2)
    assert (backends(world), task.status.error) == ({task.id}, "")
    assert await world.release(web=slow) == "done"
    assert backends(world) == {task.id}


@simulated
async def test_a_longer_timeout_gives_an_overdue_task_more_time(world: Pods) -> None:
    """The task is not replaced."""
    slow = backend(2, "starts slowly", failure_action="pause")
    await fail_to_listen(world, impatient(slow))
    assert await world.release(web=impatient(slow, "5m")) == "done"
    assert len(tasks_of(world, 2)) == 1


@simulated
async def test_turning_the_wait_off_makes_an_overdue_task_ready(world: Pods) -> None:
    """Deploying the same file again only fails again."""
    deaf = backend(2, "never listens", failure_action="pause")
    await fail_to_listen(world, impatient(deaf))
    assert await world.release(web=impatient(deaf)) == "failed"
    assert await world.release(web=impatient(deaf, "0s")) == "done"
    assert len(tasks_of(world, 2)) == 1


@simulated
async def test_a_rollback_stops_an_overdue_task(world: Pods) -> None:
    """The reason is still known afterwards."""
    await fail_to_listen(world, impatient(backend(2, "never listens", failure_action="rollback")))
    assert [task.status.state for task in tasks_of(world, 2)] == [task_states.SHUTDOWN]


@simulated
async def test_an_overdue_task_fails_a_deploy_that_continues_after_failures(world: Pods) -> None:
    """The update completes, but the revision has not succeeded."""
    await fail_to_listen(world, impatient(backend(2, "never listens", failure_action="continue")))


@simulated
async def test_a_sidecar_may_be_what_listens(world: Pods) -> None:
    """It starts although its main task is not ready, and waits for no port itself."""
    assert await world.release(web=published(backend(1, "never listens")), side=side(1)) == "done"
    assert not warnings(world, 1)
    assert [task.service_name for task in world.store.all(Task) if task.HasField("port_wait")] == ["shop_web"]


@simulated
async def test_a_worker_that_ends_on_purpose_is_restarted_without_backoff_or_alarm(world: Pods) -> None:
    """Its rollouts succeed, even if they monitor it for longer than it runs."""
    for release in (1, 2):
        assert await deploy(world, web=backend(release, "ends on purpose", monitor="30s")) == "done"
    world.facts.started.clear()
    for _ in range(100):
        await asyncio.sleep(2)
        assert not await world.api.cluster.status("shop")
    assert len(world.facts.started) >= 9


@simulated
async def test_a_task_that_exits_before_it_is_ready_has_not_ended_on_purpose(world: Pods) -> None:
    """Otherwise, a release that never serves would succeed."""
    await world.release(web=published(backend(1)))
    assert await deploy(world, web=published(backend(2, "ends on purpose", port=0))) == "failed"


@pytest.mark.parametrize("restart", ["always", "on-failure", "no"])
@pytest.mark.parametrize("order", ["start-first", "stop-first"])
def test_a_server_that_exits_with_code_0_at_once_is_rolled_back(restart: str, order: str) -> None:
    """It has put itself in the background, or printed its usage."""

    def server(release: int, program: str) -> Entry:
        return published(backend(release, program, failure_action="rollback", order=order)) | {"restart": restart}

    async def scenario(world: Pods) -> None:
        await world.release(web=server(1, "good"))
        deployment = await world.submit(web=server(2, "completes"))
        result = await Operation().wait(world.api.stacks.wait(deployment, timeout_s=TIMEOUT_S))
        await asyncio.sleep(30)
        assert backends(world) == {tasks_of(world, 1)[-1].id}
        assert result.status == "failed"
        assert "it was rolled back (web.1 exited with code 0" in result.text
        assert "code 0" in str(await world.api.cluster.status("shop"))

    simulated(scenario)()


@simulated
async def test_a_server_that_exits_with_code_0_at_once_fails_its_first_deploy(world: Pods) -> None:
    """Its restart policy does not make it a one-shot service."""
    deployment = await world.submit(web=published(backend(1, "completes")) | {"restart": "on-failure"})
    result = await Operation().wait(world.api.stacks.wait(deployment, timeout_s=TIMEOUT_S))
    assert result.status == "failed"
    assert "code 0" in result.text


@simulated
async def test_a_drain_does_not_wait_for_the_new_task_of_a_paused_update(world: Pods) -> None:
    """The stable revision moves to another node, and serves throughout."""
    await fail_to_listen(world, impatient(backend(2, "never listens", order="start-first", failure_action="pause")))
    [old] = tasks_of(world, 1)
    await world.api.nodes.drain(old.node_id)
    for _ in range(30):
        await asyncio.sleep(1)
        assert backends(world)
    assert backends(world) == {tasks_of(world, 1)[-1].id} != {old.id}


@simulated
async def test_a_server_that_keeps_exiting_is_not_advised_to_run_only_once(world: Pods) -> None:
    """With `on-failure`, it would stay down, and its deploy would succeed."""
    for service, is_advised in ((backend(1, "completes"), True), (published(backend(1, "completes")), False)):
        result = await Operation().wait(world.api.stacks.wait(await world.submit(web=service), timeout_s=TIMEOUT_S))
        assert "with code 0" in result.text
        assert ("on-failure" in result.text) == is_advised
        assert ("on-failure" in str(await world.api.cluster.status("shop"))) == is_advised
