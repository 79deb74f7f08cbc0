"""Each part of a service's spec changes in turn. The plan, the tasks and both rollbacks do what its effect says."""

from operator import attrgetter
from typing import NamedTuple

import pytest

from orch_model.services import effects
from orch_proto import options_pb2 as options
from orch_proto.control_pb2 import CHANGE_KIND_REPLACE, ApplyStackRequest
from orch_proto.specs_pb2 import StackSpec
from support.simulation.cluster import MIB, service
from support.simulation.shop_harness import FIRST, JOB, LABEL, V2, deployed, environment, roll_back, shop, web_tasks
from support.simulation.virtual_time import run


class Behaviour(NamedTuple):
    #: Of three, one on each node.
    replaced_tasks: int
    #: The rollbacks that undo only this change. The others return to the program before it.
    step_of: tuple[str, ...]


BOTH = ("stack", "service")
BEHAVIOURS = {
    options.EFFECT_REPLACES: Behaviour(3, BOTH),
    options.EFFECT_RESIZES: Behaviour(0, BOTH),
    options.EFFECT_MOVES: Behaviour(2, BOTH),
    options.EFFECT_IN_PLACE: Behaviour(0, BOTH),
    options.EFFECT_REROUTES: Behaviour(0, ("stack",)),
    options.EFFECT_SETTING: Behaviour(0, ("stack",)),
    options.EFFECT_TUNING: Behaviour(0, ()),
}
PORT = "endpoint {ports {target_port: 80 published_port: 8080}}"
ROUTE = "endpoint {routes {host: 'a.example.com' port: 80}}"
#: For each part, what the service needs beforehand, and the change.
SAMPLES = {
    "annotations": ("", LABEL),
    "task.container": ("", "task {container {user: 'www'}}"),
    "task.resources.limits": ("", f"task {{resources {{limits {{memory_bytes: {64 * MIB}}}}}}}"),
    "task.resources.reservations": ("", f"task {{resources {{reservations {{memory_bytes: {64 * MIB}}}}}}}"),
    "task.restart": ("", "task {restart {max_attempts: 5}}"),
    "task.placement": ("", FIRST),
    "task.log_driver": ("", "task {log_driver {options {key: 'max-file' value: '2'}}}"),
    "task.networks": ("", "task {networks {target: 'back'}}"),
    "task.disconnect_grace_ms": ("", "task {disconnect_grace_ms: 9000}"),
    "mode": ("", "mode {replicated {replicas: 4}}"),
    "update": ("", "update {parallelism: 3}"),
    "rollback": ("", "rollback {parallelism: 3}"),
    "endpoint.mode": ("", "endpoint {mode: ENDPOINT_MODE_DNSRR}"),
    "endpoint.ports": ("", PORT),
    "endpoint.proxy_protocol": (PORT, "endpoint {proxy_protocol: 1}"),
    "endpoint.routes": ("", ROUTE),
    "depends_on": ("", "depends_on {service: 'shop_db' required: true}"),
    "autoscale": ("", "autoscale {min_replicas: 3 max_replicas: 5 cpu_share: 0.5}"),
    "schedule": (JOB + "schedule {cron: '@yearly'}", "schedule {cron: '@monthly'}"),
    "canary": ("", "canary {replicas: 1}"),
    "listen_timeout_ms": ("", "listen_timeout_ms: 0"),
    "idle_after_ms": (ROUTE, "idle_after_ms: 3600000"),
}
NOT_IN_STACKS = {
    "inferred",
    "task.force_update",
    "task.image_platforms",
    "task.pod_revision",
    "task.standalone",
    "standalone_state",
}


def release(fields: str) -> StackSpec:
    spec = shop(fields)
    spec.services.append(service("db", 1))
    spec.networks.add().annotations.name = "back"
    return spec


def test_every_part_has_a_sample() -> None:
    """A new field needs one, unless it is inside a part that has one."""
    assert SAMPLES.keys() | NOT_IN_STACKS == effects.EFFECTS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("rollback", BOTH)
@pytest.mark.parametrize("part", SAMPLES)
def test_a_change_has_its_declared_effect(part: str, rollback: str) -> None:
    """Release 2 changes the program, and release 3 only this part."""
    base, change = SAMPLES[part]
    expected, value = BEHAVIOURS[effects.EFFECTS[part]], attrgetter(part)

    async def scenario() -> None:
        async with deployed(release(base), release(base + V2)) as cluster:
            before, third = cluster.web.spec, release(base + V2 + change)
            tasks = {task.id for task in web_tasks(cluster)} & cluster.running().keys()
            plan = await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=third))
            (planned,) = (each for each in plan.changes if each.name == "shop_web")
            assert (planned.change == CHANGE_KIND_REPLACE) == bool(expected.replaced_tasks)
            assert {line.restarts_tasks for line in planned.fields} == {bool(expected.replaced_tasks)}
            assert sum(each.replaced for each in plan.placements) == expected.replaced_tasks

            await cluster.deploy(third)
            after = cluster.web.spec
            assert list(effects.changes(before, after)) == [part]
            assert len(tasks - cluster.running().keys()) == expected.replaced_tasks

            await (roll_back(cluster) if rollback == "stack" else cluster.roll_back())
            if rollback in expected.step_of:
                assert cluster.web.spec == before
            else:
                is_kept = rollback == "service" or part == "mode"  # a stack returns whole, except for scaled counts
                assert environment(cluster) == []
                assert value(cluster.web.spec) == value(after if is_kept else before)

    run(scenario())
