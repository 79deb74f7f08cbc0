"""Autoscaling on three nodes, with real requests and real CPU usage."""

from itertools import groupby

import pytest

from support.cluster.autoscale_run import NAME, record
from support.cluster.playground_driver import wait_for
from support.cluster.route_lab import Lab

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
#: Slots 1 and 2 use all that their limit allows, until they are told to rest. Further replicas have no work.
#: The limit is so low that they reach it on a busy machine too.
BUSY = """\
services:
  worker:
    image: test:1
    command: [sh, -c, 'while [ $$SLOT -le 2 ] && [ ! -e /rest ]; do :; done; sleep infinity']
    init: true
    environment: {SLOT: "{{.Task.Slot}}"}
    cpus: 0.03
    x-orch:
      autoscale: {max: 8, cpu: 60%, scale_down_delay: 10s}
"""


def test_requests_make_a_service_grow_and_shrink(lab: Lab) -> None:
    """It goes from 1 to 5 replicas and back, turns only once, and loses no request."""
    run = record(lab, hold_s=10)
    counts = [count for count, _ in groupby(point.desired for point in run.points)]
    print(counts, f"{run.points[-1].requests} requests")
    assert not run.failures
    peak = counts.index(5)
    assert counts == sorted(counts[:peak]) + sorted(counts[peak:], reverse=True)
    assert (counts[0], counts[-1]) == (1, 1)
    explanation = lab.playground.orch("explain", NAME).stdout
    assert "autoscaled: from 1 to 2: each replica gets" in explanation
    assert "it autoscales from 1 to 5 replicas: each replica gets" in explanation


@pytest.mark.guarantee("jobs, builds and teams are built in")
@pytest.mark.slow
def test_cpu_usage_makes_a_service_grow_and_shrink(lab: Lab) -> None:
    """Two saturated replicas need four at 60%. A redeploy keeps them, and a steady load writes nothing."""
    playground = lab.playground

    def reason() -> str:
        return playground.orch("explain", "busy_worker").stdout.partition("it autoscales")[2]

    playground.deploy("busy", BUSY)
    tasks = playground.wait_running("busy_worker", 4, limit_s=240)
    assert "Nothing would change" in playground.orch("plan", "--stack", "busy", playground.file(BUSY)).stdout
    playground.deploy("busy", BUSY)
    # Not the index of the whole log, because this shared cluster also writes for other reasons.
    index = playground.services()["busy_worker"].meta.version_index
    wait_for(
        lambda: "of its CPU limit, and the target is 60%; fewer replicas would" in reason(),
        "a steady load",
        120,
        pause_s=2,
    )
    assert playground.services()["busy_worker"].meta.version_index == index
    assert {task.id for task in playground.running("busy_worker")} == {task.id for task in tasks}
    for task in sorted(tasks, key=lambda task: task.slot)[:2]:  # the others may be removed at any moment now
        playground.orch("exec", task.id, "touch", "/rest")
    playground.wait_running("busy_worker", 1, limit_s=120)
