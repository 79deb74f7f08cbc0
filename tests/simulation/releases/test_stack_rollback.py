"""A stack's history records phases, and keeps what a rollback needs, on a whole manager in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from orch_gateway.web.rows import _stack_row
from orch_manager.relay.images_in_use import images_in_use
from orch_manager.stacks.rollback import diff
from orch_model.enums import enum_word
from orch_model.labels import SHIPPED_LABEL, is_obsolete
from orch_model.services.rollout_warnings import rollout_warnings
from orch_proto import defaults
from orch_proto.control_pb2 import (
    CHANGE_KIND_REPLACE,
    ApplyStackRequest,
    DiffStackRequest,
)
from orch_proto.dispatcher_pb2 import ImageNames, WantedImagesRequest
from orch_proto.objects_pb2 import RolloutPhase, Secret, Service, Stack, Task
from orch_proto.specs_pb2 import StackSpec
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import FailedPrecondition, NotFound
from support.simulation.cluster import service
from support.simulation.reports import problems
from support.simulation.shop_harness import (
    BROKEN,
    LABEL,
    ROLL_BACK,
    V2,
    V3,
    Cluster,
    deployed,
    edit,
    environment,
    roll_back,
    shop,
    with_extras,
)
from support.simulation.virtual_time import run


def phases(cluster: Cluster) -> list[str]:
    (stack,) = cluster.store.all(Stack)
    return [enum_word(RolloutPhase, release.phase) for release in reversed([stack.current, *stack.history])]


def with_worker(spec: StackSpec, version: str) -> StackSpec:
    worker = service("worker", 1)
    worker.task.container.image = f"worker:{version}"
    spec.services.append(worker)
    return spec


@pytest.mark.slow
def test_the_leader_records_each_phase() -> None:
    """No client waits here, and the leader changes in the middle of a deploy."""

    async def scenario() -> None:
        async with deployed() as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(shop(BROKEN))
            await cluster.deploy(shop())
            await cluster.deploy(shop(BROKEN + ROLL_BACK))
            await cluster.deploy(shop(V2 + BROKEN))
            await cluster.apply(shop(V2))
            await cluster.apply(shop(V3))
            await cluster.stop()
            await cluster.start()
            await asyncio.sleep(30)
            assert phases(cluster) == ["failed", "succeeded", "rolled_back", "paused", "superseded", "succeeded"]
            with pytest.raises(FailedPrecondition, match="release 4 never succeeded"):
                await roll_back(cluster, 4)
            with pytest.raises(NotFound, match="no release 9"):
                await roll_back(cluster, 9)
            assert (await roll_back(cluster)).restored_release == 2
            assert (await roll_back(cluster, 5, force=True)).restored_release == 5

    run(scenario())


def test_a_half_new_stack_returns_with_its_secrets() -> None:
    """The service that rolled back automatically keeps its tasks. A retry changes nothing, and a repeat is refused."""

    async def scenario() -> None:
        async with deployed(with_worker(with_extras(b"one"), "1")) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            before = {item.id: item.spec for item in cluster.store.all(Service)}
            bad = with_worker(with_extras(b"two"), "2")
            bad.services[0].MergeFrom(type(bad.services[0])(update=shop(ROLL_BACK).services[0].update))
            bad.services[0].task.container.env.append("BROKEN=1")
            bad.services.append(service("extra", 1))
            await cluster.deploy(bad)
            changed = {
                change.name: change.change for change in diff(cluster.store, DiffStackRequest(name="shop")).changes
            }
            assert changed.keys() == {"key", "settings", "shop_worker", "shop_extra"}
            assert changed["key"] == changed["shop_worker"] == CHANGE_KIND_REPLACE
            tasks = set(cluster.running())
            await roll_back(cluster, request_id="once")
            assert {item.id: item.spec for item in cluster.store.all(Service)} == before
            assert len(tasks & cluster.running().keys()) == 3
            assert [item.spec.data for item in cluster.store.all(Secret) if not is_obsolete(item)] == [b"one"]
            assert not diff(cluster.store, DiffStackRequest(name="shop", from_release=1)).changes
            assert (await roll_back(cluster, request_id="once")).release == 3
            with pytest.raises(FailedPrecondition, match="it has been rolled back to release 1 already"):
                await roll_back(cluster)
            assert phases(cluster) == ["succeeded", "rolled_back", "succeeded"]

    run(scenario())


def test_the_refusal_of_a_second_rollback_suggests_an_earlier_release() -> None:
    """It skips the release that was undone, and the one that runs again."""

    async def scenario() -> None:
        async with deployed(*(with_worker(shop(), version) for version in "123")) as cluster:
            await roll_back(cluster)
            with pytest.raises(FailedPrecondition, match="add `--to 1`"):
                await roll_back(cluster)
            await roll_back(cluster, 1)
            with pytest.raises(FailedPrecondition, match="name it with --to"):
                await roll_back(cluster)

    run(scenario())


def test_the_release_that_adds_init_is_not_told_to_add_it() -> None:
    """The tasks that it replaces have no init process yet, so they are killed for the last time."""
    killed = Task(status={"outlasted_grace_period": True})
    service = Service()
    assert "set `init: true`" in next(rollout_warnings(service, [killed], 0))
    service.spec.task.container.init = True
    assert not list(rollout_warnings(service, [killed], 0))
    killed.spec.container.init = True
    assert "handle the signal" in next(rollout_warnings(service, [killed], 0))


def test_killed_tasks_of_a_rolled_back_revision_cause_no_warning() -> None:
    """They may have waited for requests that hung. An ordinary update does warn about the tasks that it replaces."""

    def warnings(service: Service) -> list[str]:
        killed = Task(spec_version=service.previous.spec_version, status={"outlasted_grace_period": True})
        return list(rollout_warnings(service, [killed], 0))

    async def scenario() -> None:
        async with deployed(shop(), shop(V2)) as cluster:
            assert "had to be killed" in warnings(cluster.web)[0]
            await roll_back(cluster)
            assert not warnings(cluster.web)
            cluster.behaviour.broken_env = "V=2"
            await cluster.deploy(shop(V2 + ROLL_BACK))
            assert not warnings(cluster.web)

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize("rotation", ["content", "name", "pruned"])
def test_a_rotated_secret_is_named_or_kept(rotation: str, *, keep: bool) -> None:
    """Also if it was rotated under a new name, or pruned since. A kept rotation does not use up the step."""

    def with_key(version: str, content: bytes, name: str = "key") -> StackSpec:
        spec = with_worker(shop(), version)
        spec.secrets.add(data=content).annotations.name = name
        spec.services[0].task.container.secrets.add(secret_name=name, file={"path": "key"})
        return spec

    async def scenario() -> None:
        rotated = with_key("2", b"fresh", "key2" if rotation == "name" else "key")
        async with deployed(with_key("1", b"leaked"), with_key("2", b"leaked"), rotated) as cluster:
            if rotation == "pruned":
                await cluster.deploy(shop())
            response = await roll_back(cluster, 0 if keep and rotation != "pruned" else 1, keep_secrets=keep)
            secret = cluster.store.get(Secret, cluster.web.spec.task.container.secrets[0].secret_id) or Secret()
            assert (response.restored_release, secret.spec.data) == (1, b"fresh" if keep else b"leaked")
            assert not is_obsolete(secret)
            assert ["older content of secret key " in text for text in response.warnings] == ([] if keep else [True])
            if not keep:
                assert not (await roll_back(cluster, 3)).warnings

    run(scenario())


@pytest.mark.parametrize("keep_secrets", [False, True])
def test_a_shipped_file_belongs_to_its_release(*, keep_secrets: bool) -> None:
    """It returns with every rollback, without a warning, and is pruned by any deploy that no longer mounts it."""

    def with_file(content: bytes) -> StackSpec:
        spec = shop('task {container {secrets {secret_name: "file"}}}')
        spec.secrets.add(data=content, annotations={"name": "file", "labels": {SHIPPED_LABEL: "./file"}})
        return spec

    async def scenario() -> None:
        async with deployed(with_file(b"one"), with_file(b"two")) as cluster:
            assert not (await roll_back(cluster, keep_secrets=keep_secrets)).warnings
            secret = cluster.store.get(Secret, cluster.web.spec.task.container.secrets[0].secret_id) or Secret()
            assert (secret.spec.data, is_obsolete(secret)) == (b"one", False)
            await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=shop(), prune=False))
            assert all(map(is_obsolete, cluster.store.all(Secret)))

    run(scenario())


def test_a_rollback_brings_back_what_was_pruned() -> None:
    """That includes a service, a network, and contents that were replaced before the prune."""

    async def scenario() -> None:
        async with deployed(with_worker(with_extras(b"one"), "1"), with_extras(b"two"), shop()) as cluster:
            await roll_back(cluster, 1)
            await cluster.converge()
            secret = cluster.store.get(Secret, cluster.web.spec.task.container.secrets[0].secret_id)
            assert secret is not None
            assert (secret.spec.data, is_obsolete(secret), len(cluster.running())) == (b"one", False, 4)

    run(scenario())


@pytest.mark.slow
def test_scaling_and_labels_neither_use_up_the_step_nor_are_undone() -> None:
    """Not even if they fill the whole history. A count that came with the release is undone with it."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2), shop(V2 + LABEL)) as cluster:
            for count in range(4, 4 + defaults.STACK_HISTORY):
                await edit(cluster, lambda spec, count=count: setattr(spec.mode.replicated, "replicas", count))  # type: ignore[misc]
            await cluster.scale("shop_web", 2)
            response = await roll_back(cluster)
            assert response.warnings == ["service shop_web stays scaled to 2; release 1 had 3"]
            assert (environment(cluster), len(cluster.running())) == ([], 2)
            await cluster.deploy(shop(V3 + "mode {replicated {replicas: 5}}"))
            await roll_back(cluster)
            assert len(cluster.running()) == 2

    run(scenario())


@pytest.mark.slow
def test_failed_deploys_do_not_push_out_the_last_successful_release_or_its_images() -> None:
    """The history stays bounded, and so do the secrets and images that it keeps."""

    async def scenario() -> None:
        async with deployed(with_worker(with_extras(b"good"), "good")) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            for number in range(defaults.STACK_HISTORY + 3):
                bad = with_worker(with_extras(b"%d" % number), str(number))
                bad.services[0].task.container.env.append("BROKEN=1")
                await cluster.deploy(bad)
            assert len(phases(cluster)) == len(cluster.store.all(Secret)) == defaults.STACK_HISTORY
            calling_as(Caller(CallerKind.LOCAL))
            images = [ImageNames(id=tag, names=[f"worker:{tag}"]) for tag in ("good", "5")]
            assert images_in_use(cluster.store, WantedImagesRequest(images=images)).ids == ["good"]
            assert (await roll_back(cluster)).restored_release == 1
            await cluster.converge()

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("by_deploy", [False, True])
def test_a_program_that_only_had_no_replicas_is_not_restored(*, by_deploy: bool) -> None:
    """It was deployed during maintenance, and fails once it is scaled up."""

    async def scenario() -> None:
        stopped = shop(BROKEN)
        stopped.services[0].mode.replicated.replicas = 0
        async with deployed(shop(V2), stopped) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            if by_deploy:
                response = await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=shop(BROKEN)))
                assert response.last_successful_release == 1
            else:
                stopped.services[0].task.container.env.append("FIX=1")
                await cluster.deploy(stopped)
                await cluster.scale("shop_web", 3)
            await asyncio.sleep(30)
            await roll_back(cluster)
            assert (environment(cluster), len(cluster.running())) == (["V=2"], 3)

    run(scenario())


def test_a_service_that_stays_without_replicas_does_not_prevent_a_rollback() -> None:
    """Afterwards, a diff has nothing to show, as a further rollback is refused."""

    async def scenario() -> None:
        releases = [with_worker(shop(), "1"), with_worker(shop(V2), "2")]
        for spec in releases:
            spec.services[1].mode.replicated.replicas = 0
        async with deployed(*releases) as cluster:
            assert (await roll_back(cluster)).restored_release == 1
            assert not diff(cluster.store, DiffStackRequest(name="shop")).changes

    run(scenario())


@pytest.mark.parametrize("later", ["endpoint {routes {host: 'b.example.com' port: 80}}", "idle_after_ms: 3600000"])
def test_a_change_of_routes_is_undone_separately(later: str) -> None:
    """The release before it stays."""

    async def scenario() -> None:
        routed = V2 + " endpoint {routes {host: 'a.example.com' port: 80}} "
        async with deployed(shop(), shop(routed), shop(routed + later)) as cluster:
            assert (await roll_back(cluster)).restored_release == 2

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("rollback", [roll_back, Cluster.roll_back], ids=["stack", "service"])
def test_a_rollback_of_proxy_protocol_keeps_the_program(rollback: Callable[[Cluster], Awaitable[object]]) -> None:
    """Release 3 only turns it on, which breaks a server that does not speak it. A later label changes nothing."""

    async def scenario() -> None:
        port = "endpoint {ports {target_port: 80 published_port: 8377}}"
        third = port + V2 + "endpoint {proxy_protocol: 1}"
        async with deployed(shop(port), shop(port + V2), shop(third), shop(third + LABEL)) as cluster:
            tasks = cluster.running()
            await rollback(cluster)
            assert (environment(cluster), cluster.web.spec.endpoint.proxy_protocol) == (["V=2"], 0)
            assert cluster.running() == tasks

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("worker", ["1", "2"])
def test_a_release_that_a_service_rollback_has_undone_returns_only_by_number(worker: str) -> None:
    """It has passed its monitoring, so it is the last successful release."""

    async def scenario() -> None:
        async with deployed(with_worker(shop(), "1"), with_worker(shop(V2), worker)) as cluster:
            await cluster.roll_back()
            with pytest.raises(FailedPrecondition, match="release 2 has been rolled back before"):
                await roll_back(cluster)
            assert not diff(cluster.store, DiffStackRequest(name="shop")).changes
            assert not _stack_row(cluster.store.all(Stack)[0])["rollbackTarget"], "the web UI would offer release 2"
            assert "V=2" not in environment(cluster)
            await roll_back(cluster, 2)
            assert "V=2" in environment(cluster)

    run(scenario())


@pytest.mark.slow
def test_the_rest_of_a_failed_release_follows_a_service_rollback() -> None:
    async def scenario() -> None:
        async with deployed(with_worker(shop(), "1")) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(with_worker(shop(BROKEN), "2"))
            await cluster.roll_back()
            assert (await roll_back(cluster)).restored_release == 1

    run(scenario())


@pytest.mark.slow
def test_a_failed_service_rollback_is_not_answered_with_the_abandoned_release() -> None:
    async def scenario() -> None:
        persists = "rollback { failure_action: FAILURE_ACTION_CONTINUE }"
        async with deployed(shop(f"{V2} {persists}"), shop(f"{V3} {persists}")) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await cluster.roll_back()
            await asyncio.sleep(120)
            assert phases(cluster)[-1] == "failed"
            found = problems(cluster).values()
            assert found
            assert [each.command for each in found if each.repair] == []

    run(scenario())


def test_a_label_does_not_hide_a_service_rollback() -> None:
    """A rollback skips the releases that only tune an earlier one, and would arrive at the abandoned one."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2)) as cluster:
            await cluster.roll_back()
            await cluster.deploy(shop('annotations {labels {key: "a" value: "b"}}'))
            with pytest.raises(FailedPrecondition, match="release 2 has been rolled back before"):
                await roll_back(cluster)

    run(scenario())
