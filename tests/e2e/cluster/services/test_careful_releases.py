"""A careful release of an application with PostgreSQL and Alembic loses no request, however it goes wrong.

Clients post to the route and to the published port on both nodes, and never repeat a request. `-s` shows the counts.
"""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from string import Template

import pytest

from orch_cli.errors import EXIT_ERROR, EXIT_ROLLED_BACK
from orch_model.services.rollouts import has_unfinished_update, update_state
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED
from orch_proto.types_pb2 import TASK_STATE_RUNNING, UPDATE_STATE_ROLLBACK_COMPLETED
from support.cluster.migrating_app import build_images
from support.cluster.playground_driver import ORCH, Playground, Result, unique_subnet, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.cluster.web_clients import PublishedPort, Site, Tally, posting

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.needs("haproxy"),
]

HOST, PORT = "shop.internal", 8080
LIMIT_S = 120
#: What the first release answers with: its image's tag and its port.
FIRST = "1:8000"
STACK = """
services:
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres], interval: 1s, start_period: 60s}
  migrate:
    image: shop:$TAG
    command: [python, -m, alembic, upgrade, head]
    depends_on:
      db: {condition: service_healthy}
    deploy:
      mode: replicated-job
      restart_policy: {max_attempts: 1, delay: 1s}
  $NAME:
    image: shop:$TAG
    environment: {PORT: $PORT, FAULT: $FAULT}
    ports: ["8080:$PORT"]
    depends_on:
      migrate: {condition: service_completed_successfully}
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1:$PORT/"], interval: 1s, start_period: 60s}
    x-orch:
      routes: [{host: shop.internal, port: $PORT}]
    deploy:
      replicas: 2
      update_config: {order: start-first, failure_action: rollback, monitor: 20s}
      rollback_config: {order: start-first}
secrets:
  password: {external: true}
volumes:
  data:
"""


def release(*, tag: str = "1", name: str = "web", port: int = 8000, fault: str = "none") -> str:
    return Template(STACK).substitute(TAG=tag, NAME=name, PORT=port, FAULT=fault)


def deploy(shop: Playground, text: str, *, ok: bool = True) -> Result:
    return shop.deploy("shop", text, "--prune", ok=ok, limit_s=LIMIT_S)


def query(shop: Playground, statement: str) -> str:
    return shop.orch("exec", "shop_db", "psql", "-U", "postgres", "-Atc", statement).stdout.strip()


def routes(shop: Playground) -> list[Site]:
    return [Site(HOST, str(node.address), shop.folder / "root.pem") for node in shop.nodes]


def ports(shop: Playground) -> list[PublishedPort]:
    return [PublishedPort(HOST, str(node.address), PORT) for node in shop.nodes]


def serves_only(shop: Playground, version: str) -> bool:
    routes_and_ports: list[Site | PublishedPort] = [*routes(shop), *ports(shop)]
    with posting(routes_and_ports) as tally:
        tally.wait_for_more(40)
    return not tally.failures and set(tally.by_version) == {version}


def has_settled(shop: Playground) -> bool:
    """Returns whether the rollouts have ended or wait for a dependency, and the replaced tasks have stopped."""
    is_rolling = any(
        has_unfinished_update(service) and not service.rollout.HasField("wait") for service in shop.services().values()
    )
    return not is_rolling and not any(
        task.status.state == TASK_STATE_RUNNING < task.desired_state for task in shop.tasks()
    )


@contextmanager
def steady_requests(shop: Playground) -> Iterator[tuple[Tally, Tally]]:
    with posting(routes(shop), pause_s=0.05) as at_route, posting(ports(shop), pause_s=0.05) as at_port:
        try:
            yield at_route, at_port
        finally:
            print(f"\nroute: {at_route}\npublished port: {at_port}")


@contextmanager
def losing_no_request(shop: Playground, *, then_serves: str) -> Iterator[None]:
    with steady_requests(shop) as (at_route, at_port):
        yield
        wait_for(lambda: has_settled(shop), "the end of the rollouts", LIMIT_S)
        at_route.wait_for_more(100)
    assert not at_route.failures, at_route
    assert not at_port.failures, at_port
    assert serves_only(shop, then_serves)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager and a worker, with the images."""
    playground = Playground(f"careful-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("careful"), workers=1)
    with running_playground(playground):
        build_images(playground, Path(busybox))
        playground.prioritize_containers()
        playground.orch("secret", "create", "password", "-", stdin="test")
        yield playground


@pytest.fixture
def shop(pair: Playground) -> Iterator[Playground]:
    """The first release, on a new database."""
    try:
        deploy(pair, release())
        (pair.folder / "root.pem").write_text(pair.orch("route", "ca").stdout)
        wait_for(lambda: serves_only(pair, FIRST), "the route and the port on both nodes", LIMIT_S)
        yield pair
    finally:
        pair.orch("stack", "rm", "shop", limit_s=LIMIT_S)
        pair.orch("volume", "rm", "--force", "shop_data")


def test_a_crashing_release(shop: Playground) -> None:
    """It is rolled back, and the old revision serves on the new schema."""
    with losing_no_request(shop, then_serves=FIRST):
        result = deploy(shop, release(tag="2", fault="crashes"), ok=False)
        assert result.status == EXIT_ROLLED_BACK, result
    assert update_state(shop.services()["shop_web"]) == UPDATE_STATE_ROLLBACK_COMPLETED
    assert query(shop, "TABLE alembic_version") == "schema2"


def test_a_failed_migration(shop: Playground) -> None:
    """The revision that needs it never starts."""
    before = {task.id for task in shop.tasks("shop_web")}
    with losing_no_request(shop, then_serves=FIRST):
        result = deploy(shop, release(tag="bad-migration"), ok=False)
        assert result.status == EXIT_ERROR, result
    assert "contains null values" in result.stderr, result
    assert {task.id for task in shop.tasks("shop_web")} == before


def test_a_crashing_rename(shop: Playground) -> None:
    """The service of the old name keeps the host and the port."""
    with losing_no_request(shop, then_serves=FIRST):
        result = deploy(shop, release(name="site", fault="crashes"), ok=False)
        assert result.status == EXIT_ERROR, result
        assert "this release crashes" in result.stdout + result.stderr, result


def test_a_changed_port(shop: Playground) -> None:
    """Each task gets its requests on the port of its own revision."""
    with losing_no_request(shop, then_serves="1:9000"):
        deploy(shop, release(port=9000))


def test_a_rollback_after_a_migration(shop: Playground) -> None:
    """The old revision returns, although its migration would refuse the newer schema."""
    with losing_no_request(shop, then_serves=FIRST):
        deploy(shop, release(tag="2"))
        wait_for(
            lambda: shop.services()["shop_web"].rollout.phase == ROLLOUT_PHASE_SUCCEEDED,
            "a successful rollout",
            LIMIT_S,
        )
        assert serves_only(shop, "2:8000")
        shop.orch("stack", "rollback", "shop", limit_s=LIMIT_S)
    assert query(shop, "TABLE alembic_version") == "schema2"
    refusal = shop.orch("exec", "shop_web.1", "python", "-m", "alembic", "upgrade", "head", ok=False)
    assert "Can't locate revision" in refusal.stdout + refusal.stderr, refusal


def test_a_release_that_answers_500(shop: Playground) -> None:
    """The leader rolls it back, although its client was killed. No request fails more than 30 s after the deploy."""
    command = [str(ORCH), "--host", f"unix://{shop.node.manager_socket}", "deploy", "--stack=shop"]
    with steady_requests(shop) as tallies:
        with subprocess.Popen([*command, shop.file(release(tag="2", fault="errors"))]) as client:
            try:
                wait_for(lambda: shop.services()["shop_web"].HasField("previous"), "the release")
            finally:
                client.kill()
        assert client.returncode == -signal.SIGKILL
        deployed_s = time.monotonic()
        wait_for(lambda: shop.services()["shop_web"].rollout.update.is_automatic_rollback, "the rollback", 30)
        print(f"\nthe rollback began after {time.monotonic() - deployed_s:.1f} s")
        wait_for(lambda: has_settled(shop), "the end of the rollback", LIMIT_S)
    last_error_s = max(tally.last_failure_s for tally in tallies) - deployed_s
    print(f"the last request failed after {last_error_s:.1f} s")
    assert 0 < last_error_s < 30
    assert not [failure for tally in tallies for failure in tally.failures if "status 500" not in failure]
    assert update_state(shop.services()["shop_web"]) == UPDATE_STATE_ROLLBACK_COMPLETED
    assert serves_only(shop, FIRST)
