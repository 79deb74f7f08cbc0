"""What a cluster of the previous release holds keeps working after `orch node upgrade`: releases, teams and images."""

import json
import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from orch_model.services.revisions import has_fallback, is_stable
from orch_proto.version import VERSION
from support.backup_targets import s3_target
from support.cluster import ledger
from support.cluster.old_release import OldHosts
from support.cluster.playground_driver import (
    Playground,
    Result,
    task_processes,
    unique_subnet,
    wait_for,
)
from support.cluster.route_lab import local_lab
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.standbys import standby_of
from support.cluster.upgrades import uninterrupted_writes
from support.cluster.web_clients import posting

pytestmark = pytest.mark.long

#: A team's stack, which both versions deploy.
SHOP = """
name: shop
services:
  web:
    image: webapp:1
    environment: [VERSION]
    deploy: {replicas: 2}
    x-orch: {routes: [{host: shop.internal, port: 8080}]}
  db: {image: "test:1", stop_signal: KILL, volumes: ["data:/data"]}
volumes:
  data:
    x-orch: {backup: "@yearly"}
"""
#: Stacks whose second release is unfinished during the upgrade. Their commands see the version.
UNFINISHED_STACKS = {
    "canary": """
services:
  web:
    <<: *program
    deploy: {replicas: 2, update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
    x-orch: {canary: {replicas: 1}}
""",
    "paused": """
services:
  web:
    <<: *program
    deploy: {replicas: 2, update_config: {monitor: 1s, delay: 20s}}
""",
    "waiting": """
services:
  migrate:
    <<: *program
    command: [sh, -c, "test $$VERSION = 1"]
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
  web:
    <<: *program
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {replicas: 2, update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
""",
}


def release(playground: Playground, name: str, version: int, *options: str, ok: bool = True) -> Result:
    program = {"image": "test:1", "stop_signal": "KILL", "environment": {"VERSION": version}}
    return playground.deploy(
        name, f"x-program: &program {json.dumps(program)}{UNFINISHED_STACKS[name]}", *options, ok=ok
    )


def versions(playground: Playground, name: str) -> list[int]:
    tasks = playground.wait_running(f"{name}_web", 2)
    return sorted(int(task.spec.container.env[0].removeprefix("VERSION=")) for task in tasks)


def begin_releases(playground: Playground) -> None:
    """Leaves a canary that awaits promotion, a paused update, and a new revision whose migration has failed."""
    for name in UNFINISHED_STACKS:
        release(playground, name, 1)
    assert "awaits promotion" in str(release(playground, "canary", 2))
    release(playground, "paused", 2, "--detach")
    wait_for(lambda: versions(playground, "paused") == [1, 2], "the first batch")
    playground.orch("rollout", "pause", "paused_web")
    assert release(playground, "waiting", 2, ok=False).status


def finish_releases(playground: Playground) -> None:
    """The releases are where the old version has left them, and can continue or be rolled back."""
    assert [versions(playground, name) for name in UNFINISHED_STACKS] == [[1, 2], [1, 2], [1, 1]]
    services = playground.services()
    assert all(has_fallback(services[f"{name}_web"]) for name in UNFINISHED_STACKS)
    assert services["paused_web"].rollout.update.paused_by
    assert services["waiting_web"].rollout.wait.service == "waiting_migrate"
    serving = task_processes(playground.running("waiting_web"))

    playground.orch("rollout", "resume", "--detach", "paused_web")
    advice = services["canary_web"].rollout.update.message.split("`")[1]
    assert advice == "orch rollout promote canary_web"
    playground.orch(*advice.split()[1:])
    assert versions(playground, "canary") == [2, 2]
    playground.orch("service", "rollback", "canary_web")
    assert versions(playground, "canary") == [1, 1]
    playground.orch("stack", "rollback", "waiting")
    assert is_stable(playground.services()["waiting_web"])
    assert task_processes(playground.running("waiting_web")) == serving
    wait_for(lambda: versions(playground, "paused") == [2, 2], "the resumed update", 60)


@pytest.mark.timeout(900)
def test_unfinished_releases_stay_where_they_are(tmp_path: Path, busybox: str) -> None:
    """The upgrade neither starts nor stops one of their tasks, and they can continue afterwards."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, workers=1)
    hosts = OldHosts(playground)
    with ExitStack() as stack:
        with hosts.old_command():
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            begin_releases(playground)
        before = {task.id for task in playground.tasks()}
        result = hosts.upgrade()
        assert f"All nodes run orch {VERSION}." in result.stdout, result
        assert {task.id for task in playground.tasks()} == before
        finish_releases(playground)


@pytest.mark.timeout(900)
@pytest.mark.needs("haproxy")
def test_a_cluster_with_teams_backups_and_a_standby_loses_no_request(tmp_path: Path, busybox: str) -> None:
    """Afterwards the pipeline still deploys, the standby follows, and the old release's backup can be restored."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=3, workers=1)
    hosts = OldHosts(playground)
    pipeline = {"ORCH_CONFIG": str(tmp_path / "pipeline"), "ORCH_HOST": "production"}
    deploy = partial(playground.orch, "deploy", playground.file(SHOP), limit_s=150)
    with ExitStack() as stack:
        with hosts.old_command():
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            lab = local_lab(playground)
            bucket = stack.enter_context(s3_target(tmp_path / "s3", str(playground.layout.subnet[1])))
            playground.orch("backup", "target", "set", *bucket.arguments)
            playground.orch("team", "create", "shop", "--domain", "shop.internal")
            context = playground.orch("user", "create", "ci", "--team", "shop", "--output", "-").stdout
            playground.orch("context", "import", "production", "-", stdin=context, env=pipeline)
            deploy(env=pipeline | {"VERSION": "1"})
            playground.deploy("ledger", ledger.STACK.replace("PERIOD", "1m"), "--detach")
            playground.orch("exec", "shop_db", "sh", "-c", "echo saved >/data/orders")
            playground.orch("backup", "run", limit_s=150)
        ledger_node = ledger.wait_for_lease(playground, 150)
        before = task_processes(playground.running())

        sites = lab.sites("shop.internal")
        with posting(sites * 2) as kept_alive, posting(sites, reconnect=True) as reconnecting:
            with uninterrupted_writes(playground, ledger_node):
                result = hosts.upgrade()
                assert f"All nodes run orch {VERSION}." in result.stdout, result
            assert task_processes(playground.running()) == before
            deploy(env=pipeline | {"VERSION": "2"})
        for tally in (kept_alive, reconnecting):
            print(tally)
            assert not tally.failures, tally
            assert set(tally.by_version) == {"1", "2"}

        assert playground.orch("exec", "ledger_db", "true", env=pipeline, ok=False).status
        playground.orch("exec", "shop_db", "rm", "/data/orders", env=pipeline)
        playground.orch("volume", "restore", "--yes", "shop_data", limit_s=150)
        playground.wait_running("shop_db", 1)
        assert playground.orch("exec", "shop_db", "cat", "/data/orders").stdout == "saved\n"
        playground.orch("backup", "run", limit_s=150)
        assert ledger.add_row(playground, ledger_node, "upgraded")
        standby = playground.node_layout(standby_of(playground, ledger.VOLUME)[0])
        playground.orch("volume", "move", "--yes", ledger.VOLUME, standby.hostname, limit_s=150)
        assert ledger.rows_on(playground, standby.number) == {"during", "upgraded"}
        wait_for(lambda: "All is well" in playground.orch("status", ok=False).stdout, "a healthy status", 150)


def test_an_image_of_the_last_release_is_not_built_anew(tmp_path: Path, busybox: str) -> None:
    """Every deploy builds, so the first after an upgrade must produce the same image, even without a cache."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, workers=0)
    hosts = OldHosts(playground)
    file = Path(playground.file("{name: built, services: {web: {build: ., restart: always, stop_signal: KILL}}}"))
    steps = "WORKDIR /app\nARG A=1\nRUN cat /proc/sys/kernel/random/uuid >id\nCOPY stack.yml .\nENV B=2\n"
    file.with_name("Dockerfile").write_text(f"FROM test:1\n{steps}")
    with ExitStack() as stack:
        with hosts.old_command():
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            playground.orch("deploy", str(file))
        before = task_processes(playground.running())
        hosts.upgrade()
        playground.orch("builder", "prune", "--yes")
        assert "Nothing to change" in playground.orch("deploy", str(file)).stdout
        assert task_processes(playground.running()) == before
