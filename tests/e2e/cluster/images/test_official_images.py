"""Images with the features of the official mysql, postgres, nginx, redis and traefik work from a Swarm stack file.

The images are assembled from Debian's and conda-forge's packages; see the directory `official_images`.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.paths import TESTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SOURCES = TESTS / "support/cluster/official_images"
CACHE = Path("/var/cache/orch-tests/official-images")
#: The archive of programs for each image.
ARCHIVES = {
    "mysql": "mysql",
    "postgres": "postgresql-15",
    "nginx": "nginx",
    "redis": "redis-server",
    "traefik": "traefik",
}
PORT = 8080
LIMIT_S = 400
MYSQL = "mysql -h mysql -u shop -p$(cat /run/secrets/password) shop -Ne"
PSQL = "PGPASSWORD=$(cat /run/secrets/postgres) psql -h postgres -U postgres -Atc"
INSERT, SELECT = "\"INSERT INTO notes VALUES ('kept')\"", "'SELECT note FROM notes'"


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """A manager that has built the images and a worker that pulls from it, with the stack deployed."""
    if not (CACHE / "mysql.tar").exists() and shutil.which("micromamba") is None:
        pytest.skip("micromamba is missing: MySQL and Traefik come from conda-forge")
    subprocess.run([SOURCES / "fetch-packages.sh", CACHE], check=True)
    playground = Playground(f"official-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("official"), workers=1)
    with running_playground(playground):
        playground.orch("image", "import", str(CACHE / "debian.tar"), "debian:12", limit_s=LIMIT_S)
        for image, archive in ARCHIVES.items():
            playground.orch("image", "import", str(CACHE / f"{archive}.tar"), f"packages/{archive}", limit_s=LIMIT_S)
            tag = f"{image}:assembled"
            playground.orch("image", "build", "--target", image, "--tag", tag, str(SOURCES), limit_s=LIMIT_S)
        playground.orch("deploy", "--stack", "shop", str(SOURCES / "stack" / "stack.yml"), limit_s=LIMIT_S)
        yield playground


def shell(shop: Playground, service: str, script: str, user: str = "root") -> str:
    """Runs a script in a service's task and returns its output. The script must succeed."""
    return shop.orch("exec", "--user", user, f"shop_{service}", "sh", "-ec", script).stdout.strip()


def wait_logged(shop: Playground, target: str, text: str) -> str:
    """Waits for a text in the logs of a service or task; returns the logs of both streams."""

    def logged() -> str | None:
        result = shop.orch("logs", "--raw", target)
        output = result.stdout + result.stderr
        return output if text in output else None

    return wait_for(logged, f"{text!r} in the logs of {target}")


def restart(shop: Playground, service: str, last_words: str) -> None:
    """Replaces the task of a service. The old one must log ``last_words`` and exit with code 0."""
    (old,) = shop.running(f"shop_{service}")
    shop.orch("service", "restart", f"shop_{service}", limit_s=LIMIT_S)
    wait_logged(shop, old.id, last_words)
    (ended,) = (task.status.container for task in shop.tasks() if task.id == old.id)
    assert (ended.HasField("exit_code"), ended.exit_code) == (True, 0)


def test_every_service_starts_at_the_first_attempt(shop: Playground) -> None:
    """No task has failed, and all six services run."""
    assert [task.status.error for task in shop.tasks() if task.status.error] == []
    assert len(shop.running()) == 6


@pytest.mark.parametrize(("service", "greeting"), [("web", "hello"), ("hardened", "unprivileged")])
def test_traefik_routes_to_nginx(shop: Playground, service: str, greeting: str) -> None:
    """Nginx answers through Traefik, reopens its logs as a non-root user, and stops on its STOPSIGNAL."""
    shell(shop, service, "nginx -s reopen", user="root" if service == "web" else "nginx")
    wait_logged(shop, f"shop_{service}", "reopening logs")
    assert shop.get(PORT, f"/{service}") == f"{greeting} /{service}"
    assert "[emerg]" not in wait_logged(shop, f"shop_{service}", f'"GET /{service} HTTP/1.1" 200')
    restart(shop, service, "(SIGQUIT) received")


@pytest.mark.parametrize(
    ("service", "write", "read", "last_words"),
    [
        ("mysql", f"{MYSQL} {INSERT}", f"{MYSQL} {SELECT}", "Shutdown complete"),
        ("postgres", f"{PSQL} {INSERT}", f"{PSQL} {SELECT}", "[1] LOG:  received fast shutdown request"),
        ("redis", "redis-cli -h redis set note kept", "redis-cli -h redis get note", "DB saved on disk"),
    ],
    ids=["mysql", "postgres", "redis"],
)
def test_databases_keep_their_data(shop: Playground, service: str, write: str, read: str, last_words: str) -> None:
    """Each database runs as its own user, answers under its service name, stops cleanly and keeps its data."""
    assert shell(shop, service, "grep ^Uid: /proc/1/status").split()[1:] == ["999"] * 4
    shell(shop, service, write)
    restart(shop, service, last_words)
    assert shell(shop, service, read) == "kept"


@pytest.mark.parametrize("user", ["root", "nginx"])
def test_debians_ping_works(shop: Playground, user: str) -> None:
    """A program with the file capability NET_RAW runs with the default capabilities."""
    assert "cap_net_raw=ep" in shell(shop, "web", "getcap /usr/bin/ping")
    assert "1 received" in shell(shop, "web", "ping -c 1 -W 10 tasks.traefik", user)


@pytest.mark.parametrize("service", ["traefik", "web"])
def test_odd_layers_are_applied(shop: Playground, service: str) -> None:
    """The node that built the layers and the node that pulled them both apply whiteouts and keep special files."""
    shell(shop, service, "test ! -e /etc/motd; test ! -e /var/log/apt; test -p /run/initctl; test -u /usr/bin/su")
    assert shell(shop, service, "stat -c %s /var/log/lastlog") == str(1 << 20)
