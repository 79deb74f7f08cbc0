"""`orch cluster migrate` on a whole cluster.

tests/integration/manager/test_migration.py interrupts each of its steps.
"""

import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, task_processes, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.guarantee("etcd works as the datastore")]


def test_there_and_back_under_a_service_and_a_writer(tmp_path: Path, busybox: str) -> None:
    """On a locked cluster no write fails or is lost, no node goes down, and the same processes keep running."""
    name = f"move-{os.getpid()}"
    playground = Playground(
        name, unique_subnet(7), tmp_path, managers=2, workers=1, datastore="embedded", with_etcd=True
    )
    stop, written = threading.Event(), set[str]()

    def write() -> None:
        for number in itertools.takewhile(lambda _: not stop.is_set(), range(10_000)):
            playground.orch("config", "create", f"c{number}", "-", stdin="x", node=1 + number % 2)
            written.add(f"c{number}")

    with running_playground(playground), ThreadPoolExecutor() as pool:
        build_test_image(playground, Path(busybox))
        playground.deploy("kept", "services: {web: {image: test:1, deploy: {replicas: 3}}}")
        before = task_processes(playground.running("kept_web"))
        playground.orch("cluster", "update", "--autolock")
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        etcd, writer = playground.datastore_options, pool.submit(write)
        try:
            for number, options in enumerate((etcd, (*etcd, "--datastore-prefix", "/b/"), ("--datastore", "embedded"))):
                assert "has moved" in playground.orch("cluster", "migrate", *options, node=1 + number % 2).stdout
                assert "nothing was changed" in playground.orch("cluster", "migrate", *options).stdout
                for task_id in before:
                    wait_for(lambda task=task_id: not playground.orch("exec", task, "true", ok=False).status, "exec")  # type: ignore[misc]
        finally:
            stop.set()
        writer.result()
        assert set(playground.orch("config", "ls", "--format", "{{.Name}}").stdout.split()) == written
        assert task_processes(playground.running("kept_web")) == before
        assert "node.down" not in playground.log_tail(100_000)
        assert not playground.etcdctl("get", "--prefix", "/").stdout

        playground.orch("node", "promote", playground.nodes[2].hostname)
        wait_for(lambda: [member.learner for member in playground.info().members] == [False] * 3, "three voters", 60)
        playground.orch("service", "scale", "kept_web=4")
