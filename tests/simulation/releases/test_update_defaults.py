"""A deploy chooses safe update settings for the keys that a stack file leaves out (decision 117)."""

import asyncio
import io
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

import orch
from orch_cli.output.plan import change_lines, format_plan
from orch_manager.state.objects import copy_spec
from orch_model.services.rollouts import was_rolled_back
from orch_model.services.update_defaults import KEYS, as_written
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import CHANGE_KIND_NONE, ApplyStackRequest, ObjectChange, Spec, UpdateRequest
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from support.simulation.shop_harness import Cluster, History, deployed, edit, environment, roll_back
from support.simulation.virtual_time import run

START_FIRST, STOP_FIRST = types.UPDATE_ORDER_START_FIRST, types.UPDATE_ORDER_STOP_FIRST
ROLLBACK, PAUSE = types.FAILURE_ACTION_ROLLBACK, types.FAILURE_ACTION_PAUSE
#: The update order, the failure action and the rollback order.
SAFE, UNSET = (START_FIRST, ROLLBACK, START_FIRST), (0, 0, 0)

Table = dict[str, Any]
ROUTE: Table = {"x-orch": {"routes": [{"host": "shop.localhost", "port": 80}]}}
PORT: Table = {"ports": ["8080:80"]}
VOLUME: Table = {"volumes": ["data:/data"]}
PROXY: Table = {"proxy": {"image": "box", "depends_on": ["web"]}}
SIDECAR: Table = {"image": "box", "network_mode": "service:web"}


def stack(web: Table, others: Table | None = None, version: str = "V=1") -> StackSpec:
    """Loads a stack file whose service ``web`` has the given keys."""
    services = {"web": {"image": "box", "environment": [version], **web}, **(others or {})}
    document = {"services": services, "volumes": {"data": {}}}
    return orch.load_stack(io.BytesIO(json.dumps(document).encode()), name="shop").spec


def written(**configs: Table) -> Table:
    return ROUTE | {"deploy": configs}


def settings(cluster: Cluster) -> tuple[int, ...]:
    return tuple(key.get(cluster.web.spec) for key in KEYS)


@asynccontextmanager
async def running(spec: StackSpec, *, listens: bool = True) -> AsyncIterator[Cluster]:
    async with deployed() as cluster:
        cluster.behaviour.listening_ports["shop_web"] = (80,) if listens else ()
        cluster.behaviour.image_volumes["database"] = ("/var/lib/db",)
        cluster.behaviour.broken_env = "V=broken"
        await cluster.deploy(spec)
        yield cluster


async def planned(cluster: Cluster, spec: StackSpec) -> ObjectChange:
    plan = await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=spec))
    return next(change for change in plan.changes if change.name == "shop_web")


CASES: dict[str, tuple[Table, Table, tuple[int, ...], str]] = {
    "route": (ROUTE, {}, SAFE, ""),
    "published port": (PORT, {}, SAFE, ""),
    "dependency": ({}, PROXY, SAFE, ""),
    "no traffic": ({}, {}, UNSET, ""),
    "volume": (ROUTE | VOLUME, {}, UNSET, "it writes to volume shop_data"),
    "bind mount": (ROUTE | {"volumes": ["/srv:/srv"]}, {}, UNSET, "it writes to /srv"),
    "read-only mounts": (ROUTE | {"volumes": ["data:/data:ro", "/srv:/srv:ro"], "tmpfs": ["/tmp"]}, {}, SAFE, ""),
    "VOLUME": ({"image": "database"}, PROXY, UNSET, "it writes to VOLUME /var/lib/db of the image database"),
    "VOLUME under a tmpfs": (ROUTE | {"image": "database", "tmpfs": ["/var/lib/db"]}, {}, SAFE, ""),
    "pod": (ROUTE, {"side": SIDECAR}, SAFE, ""),
    "pod with data": (ROUTE, {"side": SIDECAR | VOLUME}, UNSET, "its sidecar shop_side writes to volume shop_data"),
    "host port": (
        {"ports": [{"target": 80, "published": 80, "mode": "host"}]},
        {},
        (0, ROLLBACK, 0),
        "it uses host port 80/tcp",
    ),
    "written stop-first": (written(update_config={"order": "stop-first"}), {}, (STOP_FIRST, ROLLBACK, 0), ""),
    "written pause": (written(update_config={"failure_action": "pause"}), {}, (START_FIRST, PAUSE, START_FIRST), ""),
    "written rollback": (written(rollback_config={"order": "stop-first"}), {}, (START_FIRST, ROLLBACK, STOP_FIRST), ""),
    "written start-first": (
        written(update_config={"order": "start-first"}) | VOLUME,
        {},
        (START_FIRST, 0, START_FIRST),
        "",
    ),
    "other keys": (written(update_config={"parallelism": 2}), {}, SAFE, ""),
}


@pytest.mark.parametrize("case", CASES)
def test_only_a_stateless_server_starts_first(case: str) -> None:
    """The plan says why a service with traffic stops first, and deploying the same file again changes nothing."""
    web, others, expected, reason = CASES[case]

    async def scenario() -> None:
        async with running(stack(web, others)) as cluster:
            update = stack(web, others, "V=2")
            change = await planned(cluster, update)
            assert change.remark == (reason and f"stop-first, because {reason}")
            assert change_lines([change])[0].count("(") == 1
            assert not [field for field in change.fields if "_config" in field.path]
            history = History(cluster)
            await cluster.deploy(update)
            assert settings(cluster) == expected
            assert history.most_in_slot == (2 if expected[0] == START_FIRST else 1)
            change = await planned(cluster, update)
            assert (change.change, change.remark) == (CHANGE_KIND_NONE, "")

    run(scenario())


@pytest.mark.parametrize("case", ["route", "no traffic", "volume", "written start-first"])
def test_the_plan_says_why_a_rebuilt_service_would_stop_first(case: str) -> None:
    """A plan does not build, so the service looks unchanged if only its source code has changed."""
    web, others, _, reason = CASES[case]

    async def scenario() -> None:
        async with running(stack(web, others)) as cluster:
            request = ApplyStackRequest(spec=stack(web, others), images_to_build=["box"])
            plan = await cluster.manager.control.stacks.plan(request)
            plan.built_services.append("shop_web")
            remark = f" (stop-first, because {reason})" if reason else ""
            lines = [line for line in format_plan("shop", plan) if "service shop_web" in line]
            assert lines == [f"? service shop_web: restarts if its build produces a new image{remark}"]

    run(scenario())


@pytest.mark.parametrize(("web", "others"), [(PORT, {}), ({}, PROXY)], ids=["published port", "dependency"])
def test_a_worker_that_does_not_listen_never_overlaps(web: Table, others: Table) -> None:
    """The same holds for the tasks of an older agent, which reports no ports."""

    async def scenario() -> None:
        async with running(stack(web, others), listens=False) as cluster:
            assert settings(cluster) == UNSET
            update = stack(web, others, "V=2")
            assert "not known to listen" in (await planned(cluster, update)).remark
            await cluster.deploy(update)
            assert settings(cluster) == UNSET

    run(scenario())


def test_a_crashing_release_is_rolled_back_while_the_old_task_serves() -> None:
    """That includes the first update of a service that has only now been seen to listen."""

    async def scenario() -> None:
        async with running(stack(PORT)) as cluster:
            history = History(cluster)
            await cluster.deploy(stack(PORT, version="V=broken"))
            assert was_rolled_back(cluster.web)
            assert (environment(cluster), settings(cluster), history.fewest_serving) == (["V=1"], SAFE, 1)
            assert (await planned(cluster, stack(PORT))).change == CHANGE_KIND_NONE

    run(scenario())


def test_a_written_stop_first_also_governs_the_rollback_of_its_release() -> None:
    """The revision that the rollback restores had inferred start-first, but must not overlap with the new one."""

    async def scenario() -> None:
        async with running(stack(ROUTE)) as cluster:
            history = History(cluster)
            await cluster.deploy(stack(written(update_config={"order": "stop-first"}), version="V=2"))
            await cluster.roll_back()
            assert (environment(cluster), history.most_in_slot) == (["V=1"], 1)

    run(scenario())


@pytest.mark.parametrize(("old", "new"), [(VOLUME, {}), ({}, VOLUME)], ids=["removed", "added"])
def test_a_revision_with_a_volume_overlaps_with_no_other(old: Table, new: Table) -> None:
    """Neither the update nor the stack's rollback starts first if one of the two revisions writes to a volume."""

    async def scenario() -> None:
        async with running(stack(ROUTE | old)) as cluster:
            history = History(cluster)
            await cluster.deploy(stack(ROUTE | new, version="V=2"))
            await roll_back(cluster)
            assert (environment(cluster), history.most_in_slot) == (["V=1"], 1)

    run(scenario())


@pytest.mark.parametrize("config", [{}, {"delay": "1s"}], ids=["no update_config", "update_config"])
def test_an_existing_stack_gets_the_defaults_with_its_next_revision(config: Table) -> None:
    """Until then its file is unchanged, although orch 0.2.0 and Docker's client store Swarm's defaults."""
    web = written(update_config=config)

    async def scenario() -> None:
        async with running(stack(web)) as cluster:
            old = Service()
            old.CopyFrom(cluster.web)
            old.spec.CopyFrom(as_written(cluster.web.spec))
            if config:
                old.spec.update.order, old.spec.update.failure_action = STOP_FIRST, PAUSE
                old.spec.update.parallelism = 1
            await cluster.store.update(lambda transaction: transaction.update(old), reason="an older release")
            await asyncio.sleep(1)
            assert (await planned(cluster, stack(web))).change == CHANGE_KIND_NONE
            await cluster.deploy(stack(web, version="V=2"))
            assert settings(cluster) == SAFE

    run(scenario())


def test_an_update_of_one_service_keeps_the_defaults_while_they_are_safe() -> None:
    """A new environment keeps them, and a volume ends them."""

    def add_volume(spec: ServiceSpec) -> None:
        spec.task.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source="shop_data", target="/data")

    async def scenario() -> None:
        async with running(stack(ROUTE)) as cluster:
            await edit(cluster, lambda spec: spec.task.container.env.append("W=1"))
            assert settings(cluster) == SAFE
            await edit(cluster, add_volume)
            assert settings(cluster) == UNSET

    run(scenario())


@pytest.mark.parametrize("is_written", [False, True], ids=["inferred", "written"])
def test_a_new_volume_warns_of_start_first_only_if_that_order_stays(*, is_written: bool) -> None:
    async def scenario() -> None:
        web = written(update_config={"order": "start-first"}) if is_written else ROUTE
        async with running(stack(web)) as cluster:
            spec = copy_spec(cluster.web.spec)
            spec.task.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source="shop_data", target="/data")
            update = UpdateRequest(kind=types.OBJECT_KIND_SERVICE, id="shop_web", spec=Spec(service=spec))
            _, warnings = await cluster.manager.control.objects.update(update)
            assert (cluster.web.spec.update.order == START_FIRST) == is_written
            assert any("has start-first" in warning for warning in warnings) == is_written

    run(scenario())


def test_a_client_that_sends_no_settings_gets_those_of_swarm() -> None:
    """``docker stack deploy`` does that, and the gateway keeps the marks of inferred settings, which Docker lacks."""

    def leave_out_settings(spec: ServiceSpec) -> None:
        spec.ClearField("update")
        spec.ClearField("rollback")

    async def scenario() -> None:
        async with running(stack(ROUTE)) as cluster:
            before = copy_spec(cluster.web.spec), cluster.running()
            await edit(cluster, leave_out_settings)
            assert (cluster.web.spec, cluster.running()) == (as_written(before[0]), before[1])

    run(scenario())
