"""PostgreSQL's node loses its power or its disk under load, and nobody types a command. No period is shortened."""

import os
import re
import time
from datetime import datetime
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.cluster.standbys import standby_of, wait_for_standby
from support.docker.clients import installed_client
from support.docs import postgres_image
from support.receivers import Http, receiving

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
#: The application on each node is a pool of connections without any timeout, of which the last is mostly idle.
#: Each connection notes its commits with their time, in a folder that is on no node's disk.
STACK = """
services:
  db:
    image: postgres:17
    command:
      - sh
      - -ec
      - |
        chmod 700 $$PGDATA
        [ -e $$PGDATA/PG_VERSION ] || { initdb -k && echo host all all all trust >>$$PGDATA/pg_hba.conf; }
        exec postgres -h '*'
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, start_period: 1m, start_interval: 1s}
  app:
    image: postgres:17
    init: true
    user: "0"
    stop_signal: KILL
    command:
      - sh
      - -c
      - |
        for pause in 0.005 0.01 0.1 2; do
          while sleep 0.5; do
            echo 'INSERT INTO orders DEFAULT VALUES RETURNING at \\watch' $$pause |
              psql -Atq 'host=db user=postgres keepalives=0' >>/acks/$$NODE,$$pause
          done &
        done
        wait
    environment: {NODE: "{{.Node.Hostname}}"}
    volumes: ["ACKS:/acks"]
    deploy: {mode: global}
volumes:
  data:
    x-orch: {standby: 1m, failover: {max_loss: 5m}}
"""


@pytest.mark.parametrize("fault", ["power cut", "dead disk"], ids=["power", "disk"])
def test_the_application_answers_again_and_a_notification_has_the_time(
    tmp_path: Path, busybox: str, fault: str
) -> None:
    """The node also leads. Each connection commits again, and every commit from before the stated time is there."""
    installed_client("postgres-17")
    (image := tmp_path / "postgres.tar").write_bytes(postgres_image.archive(Path(busybox)))
    (acks := tmp_path / "acks").mkdir()

    def acknowledged(connections: str = "*") -> set[float]:
        lines = (line for path in acks.glob(connections) for line in path.read_text(errors="replace").splitlines())
        return {float(line) for line in lines if re.fullmatch(r"\d{10}\.\d{6}", line)}

    cluster = Playground(f"postgres-{os.getpid()}", unique_subnet(5), tmp_path, managers=3)
    with running_playground(cluster), receiving(Http, str(cluster.layout.gateway)) as hook:
        old = cluster.leader()
        survivor = old % 3 + 1

        def sql(statement: str) -> str:
            return cluster.orch("exec", "shop_db", "psql", "-U", "postgres", "-Atc", statement, node=survivor).stdout

        cluster.orch("image", "load", "--input", str(image))
        cluster.orch("notify", "create", f"http://{hook.address}/hook")
        cluster.orch("volume", "create", "--node", cluster.node_layout(old).hostname, "shop_data")
        cluster.deploy("shop", STACK.replace("ACKS", str(acks)), limit_s=180)
        wait_for_standby(cluster, "shop_data", 180)  # the conversion to btrfs restarts the database
        cluster.wait_running("shop_db", 1, 60)
        sql("CREATE TABLE orders (at numeric DEFAULT extract(epoch FROM clock_timestamp()))")
        wait_for(lambda: len(acknowledged()) > 100, "the first commits", 60)
        wait_for_standby(cluster, "shop_data", 180)
        wait_for(lambda: "automatic" in cluster.orch("volume", "ls").stdout, "the lease", 60)
        standby, _ = standby_of(cluster, "shop_data")

        pool = [path.name for path in acks.iterdir() if not path.name.startswith(f"node-{old},")]
        assert len(pool) == 8

        started_s = time.time()
        if fault == "power cut":
            cluster.power_off(old)
        else:
            cluster.set_disk(old, "dead")
        failed_s = time.time()

        def first_commits() -> list[float]:
            later = [[at_s for at_s in acknowledged(name) if at_s > failed_s] for name in pool]
            return [min(each) for each in later] if all(later) else []

        commits = wait_for(first_commits, "a commit on each connection", 300)
        first_s, last_s = min(commits) - started_s, max(commits) - started_s
        print(f"after the {fault}, the first connection committed again in {first_s:.0f} s, and all in {last_s:.0f} s")

        def stated_time() -> list[str]:
            texts = (f"{request.body['title']} {request.body['message']}" for request in hook.requests)
            return re.findall(rf"to {standby}, with the data as of (\S+Z)", " ".join(texts))

        stated_s = datetime.fromisoformat(wait_for(stated_time, "the notification", 120)[0]).timestamp()
        # A row's time precedes its commit.
        promised = {at_s for at_s in acknowledged() if at_s < stated_s - 1}
        assert promised
        assert promised <= set(map(float, sql("TABLE orders").split()))
        cluster.recover(90)
