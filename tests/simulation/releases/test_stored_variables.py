"""Stored variables fill every deploy, change through releases, and never bring back what was rolled back."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import orch
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupSettings
from orch_proto.control_pb2 import CHANGE_KIND_NONE, CreateRequest, Spec
from orch_proto.objects_pb2 import Config, Secret, Service, Stack, Task, Volume
from orch_proto.types_pb2 import TASK_STATE_COMPLETE
from support.simulation.client_harness import (
    client,
    virtual_clocks,  # noqa: F401 -- an automatic fixture
)
from support.simulation.cluster import service
from support.simulation.shop_harness import Cluster, deployed, edit
from support.simulation.virtual_time import run

FILE = """
name: shop
services:
  web:
    image: web:${TAG:-1}  # set by the pipeline
    environment: {MODE: "${MODE:-good}", BANNER: "${BANNER:-}"}
    configs: [settings]
    secrets: [key]
    volumes: ["./nginx.conf:/etc/nginx.conf:ro"]
    deploy:
      update_config: {failure_action: ACTION, monitor: 1s}
      rollback_config: {monitor: 1s}
  worker:
    image: worker:${TAG:-1}
    environment: [QUEUE]
    restart: always
configs:
  settings: {file: settings.conf}
secrets:
  key: {environment: KEY}
"""
#: How long a release may take to succeed or fail, in virtual seconds.
SETTLE_S = 120


class Shop:
    """A project directory and its stack, changed as the command line changes them."""

    def __init__(self, cluster: Cluster, directory: Path, action: str) -> None:
        self.cluster = cluster
        self.stacks = client(cluster).stacks
        self.directory = directory
        self.file = FILE.replace("ACTION", action)
        directory.mkdir()
        self.write_content("first")

    def write_content(self, text: str) -> None:
        for name in ("settings.conf", "nginx.conf"):
            (self.directory / name).write_text(text)

    async def load(self, **environment: str) -> orch.LoadedStack:
        (self.directory / "compose.yaml").write_text(self.file)
        return await self.stacks.load(self.directory / "compose.yaml", environment={"KEY": "first", **environment})

    async def deploy(self, **environment: str) -> orch.Deployment:
        return await self.apply(await self.load(**environment))

    async def edited(self, *removed: str, **variables: str) -> orch.LoadedStack:
        return orch.edit_stack(await self.stacks.source("shop"), variables=variables, removed_variables=removed)

    async def set(self, *removed: str, **variables: str) -> orch.Deployment:
        return await self.apply(await self.edited(*removed, **variables))

    async def apply(self, stack: orch.LoadedStack) -> orch.Deployment:
        deployment = await self.stacks.deploy(stack)
        await asyncio.sleep(SETTLE_S)
        return deployment

    async def roll_back(self, to: int = 0) -> orch.Deployment:
        deployment = await self.stacks.rollback("shop", to=to)
        await asyncio.sleep(SETTLE_S)
        return deployment

    async def stored(self) -> dict[str, str]:
        return dict((await self.stacks.source("shop")).source.stored_variables)

    def service(self, key: str) -> Service:
        return self.cluster.store.find(Service, name=f"shop_{key}")[0]

    def environment(self, key: str = "web") -> set[str]:
        return set(self.service(key).spec.task.container.env)

    def contents(self) -> list[bytes]:
        """Returns the config, the secret and the shipped file that the service web mounts."""
        container, store = self.service("web").spec.task.container, self.cluster.store
        items = [store.get(Config, use.config_id) for use in container.configs]
        items += [store.get(Secret, use.secret_id) for use in container.secrets]
        return [item.spec.data for item in items]


Scenario = Callable[[Shop], Awaitable[None]]


def play(tmp_path: Path, scenario: Scenario, action: str = "rollback") -> None:
    async def whole() -> None:
        async with deployed() as cluster:
            cluster.behaviour.broken_env = "MODE=broken"
            cluster.behaviour.poll_s = 2
            await scenario(Shop(cluster, tmp_path / "shop", action))

    run(whole())


def with_shop(scenario: Scenario) -> Callable[[Path], None]:
    return lambda tmp_path: play(tmp_path, scenario)


def changed(deployment: orch.Deployment) -> dict[str, list[str]]:
    changes = (change for change in deployment.changes if change.change != CHANGE_KIND_NONE)
    return {change.name: [field.path for field in change.fields] for change in changes}


@with_shop
async def test_a_variable_changes_only_the_services_that_use_it(shop: Shop) -> None:
    """It needs no checkout, keeps the values of the last deploy, and is a release that a rollback undoes."""
    await shop.deploy(TAG="7", QUEUE="mail")
    shutil.rmtree(shop.directory)
    deployment = await shop.set(BANNER="Sale")
    assert changed(deployment) == {"shop": ["variables.BANNER"], "shop_web": ["environment.BANNER"]}
    assert "BANNER=Sale" in shop.environment()
    assert shop.service("web").spec.task.container.image == "web:7"
    assert shop.contents() == [b"first"] * 3
    assert (await shop.stacks.history("shop"))[0].message == "set BANNER"
    assert not changed(await shop.set(BANNER="Sale"))

    assert changed(await shop.roll_back()) == changed(deployment)
    assert "BANNER=" in shop.environment()
    assert await shop.stored() == {}


@with_shop
async def test_stored_values_win_and_need_no_local_copy(shop: Shop) -> None:
    """They can be stored before the first deploy, and they also fill a secret and a name without a value."""
    await shop.set(BANNER="stored", QUEUE="mail", KEY="stored", MODE="same")
    (shop.directory / ".env").write_text("QUEUE=local\nMODE=same\n")
    loaded = await shop.load(BANNER="local")
    assert [warning.path for warning in loaded.warnings if "ignored" in warning.what] == ["BANNER", "KEY", "QUEUE"]
    deployment = await shop.apply(loaded)
    assert not deployment.last_successful_release
    assert shop.environment() | shop.environment("worker") == {"BANNER=stored", "MODE=same", "QUEUE=mail"}
    assert set(changed(await shop.set(KEY="rotated"))) == {"shop", "shop_key", "shop_web"}
    assert shop.contents() == [b"first", b"rotated", b"first"]
    assert not changed(await shop.deploy())


@with_shop
async def test_a_missing_required_variable_changes_nothing(shop: Shop) -> None:
    """This holds for a deploy, and for the removal of the stored value."""
    shop.file = shop.file.replace("${BANNER:-}", "${BANNER:?}")
    with pytest.raises(orch.StackFileError, match="BANNER is not set"):
        await shop.deploy()
    assert not shop.cluster.store.all(Stack)
    await shop.set(BANNER="Sale")
    await shop.deploy()
    with pytest.raises(orch.StackFileError, match=r"compose.yaml:6: .*BANNER is not set"):
        await shop.set("BANNER")
    with pytest.raises(orch.NotFound, match="no stored variable MODE"):
        await shop.set("MODE")
    assert await shop.stored() == {"BANNER": "Sale"}
    source = await shop.stacks.source("shop")
    await shop.apply(orch.edit_stack(source, removed_variables=["BANNER"], environment={"BANNER": "Own", "MODE": "x"}))
    assert (await shop.stored(), shop.environment()) == ({}, {"BANNER=Own", "MODE=good"})


@with_shop
async def test_a_secret_keeps_its_content_when_its_variable_is_removed(shop: Shop) -> None:
    """Nothing restarts, and the next deploy provides the content again."""
    await shop.set(KEY="stored")
    await shop.deploy()
    assert changed(await shop.set("KEY")) == {"shop": ["variables.KEY"]}
    assert (await shop.stored(), shop.contents()) == ({}, [b"first", b"stored", b"first"])
    await shop.deploy(KEY="local")
    assert shop.contents() == [b"first", b"local", b"first"]


@with_shop
async def test_a_rollback_that_keeps_a_secret_keeps_its_variable(shop: Shop) -> None:
    """Otherwise the next change would bring the leaked key back. The other variables are rolled back."""
    await shop.set(KEY="leaked")
    await shop.deploy()
    await shop.set(KEY="rotated", QUEUE="mail")
    rollback = await shop.stacks.rollback("shop", keep_secrets=True)
    assert [warning.partition(",")[0] for warning in rollback.warnings] == ["variable KEY is not rolled back"]
    await asyncio.sleep(SETTLE_S)
    assert await shop.stored() == {"KEY": "rotated"}
    await shop.set(BANNER="Sale")
    await shop.deploy()
    assert shop.contents() == [b"first", b"rotated", b"first"]


@with_shop
async def test_every_rollback_keeps_the_variable_with_a_routes_passwords(shop: Shop) -> None:
    """A rollback never changes who may enter, and neither does the deploy after it."""
    route = "    x-orch: {routes: [{host: shop.test, port: 80, basic_auth: users}]}\n    restart: always\n"
    shop.file = shop.file.replace("    restart: always\n", route) + "  users: {environment: USERS}\n"
    await shop.set(USERS="ann:a-leaked-password")
    await shop.deploy()
    await shop.set(USERS="ann:a-better-password", BANNER="Sale")
    await shop.roll_back()
    assert await shop.stored() == {"USERS": "ann:a-better-password"}
    assert changed(await shop.deploy()) == {}


@pytest.mark.parametrize("action", ["rollback", "pause"])
@pytest.mark.parametrize("way_out", ["rollback", "set"])
@pytest.mark.parametrize("use", ["environment: ['QUEUE=${MODE}']", "secrets: [key]"])
def test_no_edit_leaves_a_service_with_a_value_that_is_not_stored(
    tmp_path: Path, action: str, way_out: str, use: str
) -> None:
    """The worker has taken a value that broke the other service, as a database takes a new password."""

    async def scenario(shop: Shop) -> None:
        shop.file = shop.file.replace("environment: [QUEUE]", use).replace("environment: KEY", "environment: MODE")
        await shop.set(MODE="good")
        await shop.deploy()
        await shop.set(MODE="broken")
        for variables in ({"BANNER": "Sale"}, {"MODE": "good"}):
            with pytest.raises(
                orch.FailedPrecondition, match=r"shop_worker still runs with .* MODE.*orch rollback shop"
            ):
                await shop.stacks.plan(await shop.edited(**variables))
        await (shop.roll_back() if way_out == "rollback" else shop.set(MODE="better"))
        await shop.set(BANNER="Sale")
        assert changed(await shop.deploy()) == {}

    play(tmp_path, scenario, action)


@pytest.mark.parametrize("action", ["rollback", "pause"])
@pytest.mark.parametrize("rolls_back", [False, True])
def test_nothing_of_a_failed_release_returns(tmp_path: Path, action: str, *, rolls_back: bool) -> None:
    """Neither its variables nor its file, config, secret or shipped file, whether or not the user rolls back."""

    async def scenario(shop: Shop) -> None:
        await shop.deploy()
        await shop.set(QUEUE="mail")
        await shop.set(MODE="broken")
        assert await shop.stored() == {"QUEUE": "mail"}
        shop.write_content("second")
        shop.file = shop.file.replace("environment: {", "environment: {ADDED: x, ")
        await shop.deploy(MODE="broken", KEY="second")
        if rolls_back:
            await shop.roll_back()
        await shop.set(BANNER="Sale")
        assert shop.environment() == {"BANNER=Sale", "MODE=good"}
        assert shop.contents() == [b"first"] * 3
        assert await shop.stored() == {"BANNER": "Sale", "QUEUE": "mail"}
        assert not changed(await shop.set(BANNER="Sale"))
        await shop.stacks.wait_converged("shop")

    play(tmp_path, scenario, action)


@pytest.mark.parametrize("action", ["rollback", "pause"])
def test_each_service_keeps_the_image_that_it_runs(tmp_path: Path, action: str) -> None:
    """A release has upgraded one service and failed for the other. A downgrade could corrupt a database."""

    async def scenario(shop: Shop) -> None:
        await shop.deploy()
        await shop.deploy(TAG="2", MODE="broken")
        edited = await shop.edited(BANNER="Sale", QUEUE="mail")
        assert [str(each) for each in edited.warnings] == [
            "shop_worker: it keeps the image worker:2; the stack file has worker:1"
        ]
        assert changed(await shop.apply(edited))["shop_worker"] == ["environment.QUEUE"]
        assert shop.service("web").spec.task.container.image == "web:1"
        await shop.set(TAG="3")
        assert shop.service("worker").spec.task.container.image == "worker:3"

    play(tmp_path, scenario, action)


@pytest.mark.parametrize("migration", ["good", "broken"])
def test_a_partly_failed_release_leaves_the_other_services_alone(tmp_path: Path, migration: str) -> None:
    """The worker keeps its newer revision, and the old migration does not run against a newer schema."""
    job = "{image: migrate, environment: ['MODE=${STEP:-old}'], restart: 'no', deploy: {mode: replicated-job}}"

    async def scenario(shop: Shop) -> None:
        shop.file = shop.file.replace("services:", f"services:\n  migrate: {job}")
        for variables in ({}, {"MODE": "broken", "STEP": migration, "QUEUE": "mail"}):
            await shop.deploy(**variables)
            for agent in shop.cluster.agents:
                agent.end_programs(TASK_STATE_COMPLETE, service_name="shop_migrate")
            await asyncio.sleep(SETTLE_S)
        earlier = {task.id for task in shop.cluster.store.all(Task)}
        await shop.set(BANNER="Sale")
        assert {task.service_name for task in shop.cluster.store.all(Task) if task.id not in earlier} == {"shop_web"}
        assert shop.environment("worker") == {"QUEUE=mail"}
        assert await shop.stored() == {"BANNER": "Sale"}

    play(tmp_path, scenario)


@with_shop
async def test_a_variable_repairs_a_service_that_has_never_run(shop: Shop) -> None:
    """The release that added it has failed, but nothing older serves in its place."""
    await shop.deploy()
    shop.file = shop.file.replace(
        "services:", "services:\n  mail: {image: mail, environment: ['MODE=${SMTP:-broken}']}"
    )
    await shop.deploy()
    await shop.set(BANNER="Sale")
    await shop.set(SMTP="good")
    assert shop.environment("mail") == {"MODE=good"}
    assert await shop.stored() == {"BANNER": "Sale", "SMTP": "good"}
    await shop.stacks.wait_converged("shop")


@with_shop
async def test_changes_outside_the_file_are_kept_or_named(shop: Shop) -> None:
    """Replica counts and images stay. Other settings return to the file with a warning, as in a deploy."""
    await shop.deploy()
    await shop.set(QUEUE="mail")
    await shop.cluster.scale("shop_web", 3)
    await edit(shop.cluster, lambda spec: spec.task.container.env.append("DEBUG=1"))
    for number in range(defaults.STACK_HISTORY + 2):
        await edit(shop.cluster, lambda spec, tag=number: setattr(spec.task.container, "image", f"web:hotfix{tag}"))
    deployment = await shop.set(BANNER="Sale")
    assert changed(deployment)["shop_web"] == ["environment.BANNER", "environment.DEBUG"]
    assert [text.rpartition(": ")[2] for text in deployment.warnings] == ["environment.DEBUG"]
    assert await shop.stored() == {"BANNER": "Sale", "QUEUE": "mail"}
    assert len((await shop.deploy()).warnings) == 2


@with_shop
async def test_the_rollback_of_a_service_takes_its_variable_back(shop: Shop) -> None:
    """Otherwise the next change would bring the value back."""
    await shop.deploy()
    await shop.set(QUEUE="mail")
    await shop.set(BANNER="Regretted")
    await shop.cluster.roll_back()
    assert await shop.stored() == {"QUEUE": "mail"}
    assert "shop_web" not in changed(await shop.set(QUEUE="jobs"))


@with_shop
async def test_an_unused_variable_is_a_step_of_its_own(shop: Shop) -> None:
    """A rollback undoes it, and not the deploy before it."""
    await shop.deploy()
    await shop.deploy(TAG="2")
    edited = await shop.edited(LATER="x")
    assert "LATER: it has no effect yet" in str(edited.warnings[0])
    await shop.apply(edited)
    assert changed(await shop.roll_back()) == {"shop": ["variables.LATER"]}


@with_shop
async def test_a_concurrent_change_is_not_overwritten(shop: Shop) -> None:
    """A pipeline may have loaded its file, or a colleague opened the form, before a variable was set."""
    await shop.deploy()
    pipeline, colleague = await shop.load(TAG="2"), await shop.edited(QUEUE="mail")
    await shop.set(BANNER="Sale")
    for stack in (pipeline, colleague):
        with pytest.raises(orch.OutOfDate):
            await shop.stacks.deploy(stack)
    assert await shop.stored() == {"BANNER": "Sale"}


@with_shop
async def test_an_edit_neither_opens_a_host_nor_ends_a_backup(shop: Shop) -> None:
    """A rollback keeps access rules and volume policies, although the file that it returns to has none."""
    extra = (
        "    x-orch: {routes: [{host: shop.test, port: 80RULES}]}\n    volumes: ['data:/data']\n    restart: always\n"
    )
    template = shop.file.replace("    restart: always\n", extra) + "  users: {file: users}\nvolumes: {data: POLICY}\n"
    settings = BackupSettings(id="settings", target={"url": "/backups"}, recovery_key="key")
    await shop.cluster.store.update(lambda transaction: transaction.create(settings), reason="set a backup target")
    (shop.directory / "users").write_text("ann:a-long-password\n")
    shop.file = template.replace("RULES", "").replace("POLICY", "{}").replace("  users: {file: users}\n", "")
    await shop.deploy()
    shop.file = template.replace("RULES", ", basic_auth: users").replace("POLICY", "{x-orch: {backup: '@daily'}}")
    await shop.deploy(TAG="2")
    await shop.roll_back()
    assert changed(await shop.set(BANNER="Sale")) == {"shop": ["variables.BANNER"], "shop_web": ["environment.BANNER"]}
    assert changed(await shop.set(QUEUE="mail")) == {"shop": ["variables.QUEUE"], "shop_worker": ["environment.QUEUE"]}
    assert "shop.test" in shop.service("worker").protected_hosts
    assert shop.cluster.store.find(Volume, name="shop_data")[0].spec.HasField("backup")


@with_shop
async def test_an_edit_runs_no_unchanged_job(shop: Shop) -> None:
    """A deploy runs the jobs again, but nobody expects that from a variable which they do not use."""
    shop.file = shop.file.replace("services:", "services:\n  seed: {image: seed, deploy: {mode: replicated-job}}")
    await shop.deploy()
    for agent in shop.cluster.agents:
        agent.end_programs(TASK_STATE_COMPLETE, service_name="shop_seed")
    await asyncio.sleep(SETTLE_S)
    assert "shop_seed" not in changed(await shop.set(BANNER="Sale"))
    assert "shop_seed" in changed(await shop.deploy())


@with_shop
async def test_a_value_that_is_one_of_the_stacks_names_is_not_hidden(shop: Shop) -> None:
    """A database is often named after a service. The commands in warnings must still work."""
    await shop.set(DATABASE="shop_web", TAG="private-tag")
    shop.file = shop.file.replace("    restart: always\n", "    restart: always\n    profiles: [mail]\n")
    await shop.deploy(COMPOSE_PROFILES="mail")
    await shop.set(DATABASE="worker")
    assert "`orch service rm shop_worker`" in "".join((await shop.deploy()).warnings)
    images = [field for change in (await shop.set(TAG="another-tag")).changes for field in change.fields]
    assert (images[0].old_value, images[0].new_value) == ("web:(hidden)", "web:(hidden)")


@with_shop
async def test_a_comment_reaches_the_source_without_a_release(shop: Shop) -> None:
    """The stored file is as it was written, and the API's stacks have neither the file nor the values."""
    await shop.set(BANNER="a-stored-value")
    release = (await shop.deploy()).release
    shop.file += "# a comment\n"
    assert (await shop.deploy()).release == release
    source = (await shop.stacks.source("shop")).source
    assert [(file.path, file.text) for file in source.compose_files] == [("compose.yaml", shop.file)]
    assert not any(each.HasField("source") for each in await shop.stacks.history("shop"))


@with_shop
async def test_a_stack_without_a_file_is_read_only(shop: Shop) -> None:
    """One deploy of its file makes it editable."""
    spec = service("web", 1)
    spec.task.ClearField("networks")
    spec.annotations.labels[NAMESPACE_LABEL] = "shop"
    await shop.cluster.manager.control.objects.create(CreateRequest(spec=Spec(service=spec)))
    with pytest.raises(orch.FailedPrecondition, match="docker stack deploy"):
        await shop.set(BANNER="Sale")
    await shop.deploy()
    await shop.set(BANNER="Sale")
    assert "BANNER=Sale" in shop.environment()
