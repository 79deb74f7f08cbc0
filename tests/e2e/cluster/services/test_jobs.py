"""Jobs and generic resources through the command line, with real containers."""

import pytest

from support.cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.slow

STACK = """\
services:
  train:
    image: test:1
    command: ["sh", "-c", "echo $$DOCKER_RESOURCE_GPU $$DOCKER_RESOURCE_LICENCE; exit CODE"]
    x-orch: {max_concurrent: 1}
    deploy:
      mode: replicated-job
      replicas: 2
      restart_policy: {max_attempts: 1, delay: 0s}
      resources:
        reservations:
          generic_resources:
            - discrete_resource_spec: {kind: gpu, value: 2}
            - discrete_resource_spec: {kind: licence, value: 3}
  report:
    image: test:1
    command: ["sh", "-c", "echo done"]
    depends_on: {train: {condition: service_completed_successfully}}
    deploy: {mode: global-job}
"""


def test_a_deploy_waits_for_jobs_and_reports_their_failure(trio: Playground) -> None:
    """Jobs get their resources and complete before the deploy ends; a failed one blocks its dependents."""
    try:
        trio.deploy("batch", STACK.replace("CODE", "0"))
        listed = trio.orch("stack", "services", "batch").stdout
        assert "0/0 (2/2 completed)" in listed
        assert "0/0 (3/3 completed)" in listed
        assert trio.orch("logs", "--raw", "batch_train").stdout == "a,b 3\n" * 2

        failed = trio.deploy("batch", STACK.replace("CODE", "7"), ok=False)
        assert failed.status == 1
        assert "non-zero exit (7)" in failed.stderr
        assert "a,b 3" in failed.stderr
        assert trio.orch("logs", "--raw", "batch_report").stdout == "done\n" * 3
    finally:
        trio.orch("stack", "rm", "batch")


MIGRATION = """\
services:
  migrate:
    image: test:1
    command: ["sh", "-c", "echo begin NUMBER; test NUMBER = 2 || sleep 600"]
    deploy: {mode: replicated-job}
"""


def test_a_deploy_waits_for_a_running_migration_and_its_advice_ends_the_wait(trio: Playground) -> None:
    try:
        trio.deploy("schema", MIGRATION.replace("NUMBER", "1"), "--detach")
        (first,) = trio.wait_running("schema_migrate", 1)
        waiting = trio.deploy("schema", MIGRATION.replace("NUMBER", "2"), "--timeout=2s", ok=False)
        assert waiting.status
        assert "`orch kill schema_migrate.1`" in waiting.stderr
        assert [task.id for task in trio.running("schema_migrate")] == [first.id]

        trio.orch("kill", "schema_migrate.1")
        trio.orch("rollout", "status", "schema")
        wait_for(lambda: trio.orch("logs", "--raw", "schema_migrate").stdout == "begin 1\nbegin 2\n", "both runs")
    finally:
        trio.orch("stack", "rm", "schema")
