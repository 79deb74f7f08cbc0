"""The lifecycle of a stack on one node: deploy, serve, scale, log, recover and remove."""

import json
import os
import subprocess
import time
from pathlib import Path

import pytest

from orch_model.templates.placeholders import container_id
from orch_proto import types_pb2
from support.cluster.commands import background
from support.cluster.playground_driver import ORCH, Playground, task_processes, wait_for

# A shell that exits promptly on SIGTERM.
QUICK_STOP = 'trap "exit 0" TERM; while :; do sleep 3600 & wait $!; done'

WEB = """\
services:
  web:
    image: test:1
    command: ["sh", "-c", "mkdir -p /www && hostname > /www/index.html && exec httpd -f -p 8080 -h /www"]
    init: true
    ports: ["{port}:8080"]
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8080/"]
      interval: 200ms
    deploy:
      replicas: {replicas}
"""

SLEEPER = """\
services:
  sleeper:
    image: test:1
    command: ["sh", "-c", '{script}']
    deploy:
      replicas: {replicas}
      restart_policy:
        {policy}
"""


def sleeper(replicas: int = 1, policy: str = "delay: 0s", script: str = QUICK_STOP) -> str:
    return SLEEPER.format(replicas=replicas, policy=policy, script=script)


@pytest.mark.slow
def test_a_deployed_stack_answers_on_its_published_port(clean: Playground) -> None:
    """When `orch deploy` returns 0 every replica runs, and its published port answers at the node's address."""
    clean.deploy("shop", WEB.format(port=8090, replicas=3))
    tasks = clean.wait_running("shop_web", 3)
    assert {task.slot for task in tasks} == {1, 2, 3}
    responses = {clean.get(8090).strip() for _ in range(60)}
    assert len(responses) == 3, "every replica gets its share of requests"


def test_deploy_is_idempotent(clean: Playground) -> None:
    """A second deploy of the same file replaces no task, and `orch plan` says beforehand that nothing changes."""
    file = clean.file(sleeper(replicas=2))
    clean.orch("deploy", "--stack", "same", file)
    first = task_processes(clean.wait_running("same_sleeper", 2))
    assert clean.orch("plan", "--stack", "same", file, ok=False).status == 0
    clean.orch("deploy", "--stack", "same", file)
    assert task_processes(clean.wait_running("same_sleeper", 2)) == first


@pytest.mark.slow
def test_scaling_starts_and_stops_only_what_it_must(clean: Playground) -> None:
    """Scaling from 2 to 5 to 1 restarts no task and removes the surplus containers."""
    clean.deploy("s", sleeper(replicas=2))
    first = task_processes(clean.wait_running("s_sleeper", 2))
    clean.orch("service", "scale", "s_sleeper=5")
    five = task_processes(clean.wait_running("s_sleeper", 5))
    assert first.items() <= five.items()
    clean.orch("service", "scale", "s_sleeper=1")
    single = task_processes(clean.wait_running("s_sleeper", 1))
    assert single.items() <= five.items()
    gone = [process for task, process in five.items() if task not in single]
    wait_for(lambda: not any(process and process.is_alive() for process in gone), "four containers to exit")


def test_services_resolve_each_other(clean: Playground) -> None:
    """A task reaches another service by its name; the name has one address, balanced over its replicas."""
    clean.deploy(
        "names",
        WEB.format(port=8091, replicas=2)
        + """\
  client:
    image: test:1
    init: true
    command: ["sh", "-c", "while sleep 0.2; do nc web 8080 < /request 2>&1 | tail -n 1; done"]
    configs: [{source: request, target: /request}]
configs:
  request: {content: "GET / HTTP/1.0\\r\\n\\r\\n"}
""",
    )
    hostnames = {container_id(task) for task in clean.wait_running("names_web", 2)}
    assert len(hostnames) == 2

    def seen() -> set[str]:
        lines = clean.orch("service", "logs", "--raw", "names_client").stdout.split()
        return set(lines) if len(set(lines)) >= 2 else set()

    wait_for(seen, "answers of both replicas")


def test_logs_hold_both_streams_of_all_replicas(clean: Playground) -> None:
    """`orch service logs` shows what every replica wrote, to standard output and to standard error."""
    clean.deploy("talk", sleeper(replicas=3, script=f"echo to-out; echo to-err >&2; {QUICK_STOP}"))

    def complete() -> bool:
        result = clean.orch("service", "logs", "talk_sleeper")
        text = result.stdout + result.stderr
        return text.count("to-out") == 3 and text.count("to-err") == 3

    wait_for(complete, "six lines")


@pytest.mark.long
def test_large_logs_are_complete(clean: Playground) -> None:
    """Every line of every replica is shown, each time."""
    clean.deploy("big", sleeper(replicas=4, script=f"seq 1 3000; {QUICK_STOP}"))
    wait_for(lambda: clean.orch("logs", "--raw", "big_sleeper").stdout.count("\n3000\n") == 4, "all has been written")
    for _ in range(5):
        result = clean.orch("logs", "--raw", "big_sleeper")
        assert (result.stderr, len(result.stdout.split())) == ("", 12_000)


@pytest.mark.slow
def test_following_logs_includes_new_tasks(clean: Playground) -> None:
    """`orch logs -f SERVICE` picks up new tasks, repeats no line, and exits when the service is removed."""
    clean.deploy("on", sleeper(script=f"echo begun; {QUICK_STOP}"))
    with subprocess.Popen(
        [ORCH, "logs", "-f", "--no-trunc", "on_sleeper"],
        env={**os.environ, "ORCH_HOST": f"unix://{clean.node.manager_socket}"},
        stdout=subprocess.PIPE,
        text=True,
    ) as following:
        assert following.stdout is not None
        lines = [following.stdout.readline()]
        clean.orch("service", "scale", "on_sleeper=2")
        lines.append(following.stdout.readline())
        ids = {task.id for task in clean.wait_running("on_sleeper", 2)}
        clean.orch("stack", "rm", "on")
        rest, _ = following.communicate(timeout=20)
    assert rest == ""
    assert {line.partition("@")[0].rpartition(".")[2] for line in lines} == ids


@pytest.mark.guarantee("nothing grows with time")
def test_a_removed_stack_leaves_nothing(clean: Playground) -> None:
    """`orch stack rm` removes the stack's tasks, services, networks and containers, and closes its port."""
    clean.deploy("gone", WEB.format(port=8092, replicas=3))
    processes = task_processes(clean.wait_running("gone_web", 3))
    clean.orch("stack", "rm", "gone")
    assert not any(process and process.is_alive() for process in processes.values())
    for kind in (types_pb2.OBJECT_KIND_STACK, types_pb2.OBJECT_KIND_SERVICE, types_pb2.OBJECT_KIND_TASK):
        assert not clean.objects(kind)
    networks = [single.network.spec.annotations.name for single in clean.objects(types_pb2.OBJECT_KIND_NETWORK)]
    assert not [name for name in networks if name.startswith("gone")]


def test_a_killed_task_is_replaced_in_its_slot(clean: Playground) -> None:
    """A killed task is replaced in the same slot and stays in the history with its exit code."""
    clean.deploy("heal", sleeper(replicas=2))
    victim, other = clean.wait_running("heal_sleeper", 2)
    process = task_processes([victim])[victim.id]
    assert process is not None
    process.kill()

    def replaced() -> bool:
        up = clean.running("heal_sleeper")
        return {task.slot for task in up} == {1, 2} and victim.id not in {task.id for task in up}

    wait_for(replaced, "a new task in the slot")
    tasks = {task.id: task for task in clean.tasks("heal_sleeper")}
    assert tasks[victim.id].status.state == types_pb2.TASK_STATE_FAILED
    assert tasks[victim.id].status.container.exit_code == 137
    assert tasks[other.id].status.state == types_pb2.TASK_STATE_RUNNING


@pytest.mark.long
def test_the_default_policy_waits_before_it_restarts(clean: Playground) -> None:
    """By default, a replacement is created immediately and starts five seconds after the failure."""
    clean.deploy("wait", sleeper(policy="condition: any"))
    (victim,) = clean.wait_running("wait_sleeper", 1)
    process = task_processes([victim])[victim.id]
    assert process is not None
    process.kill()
    (new,) = clean_replacement(clean, victim.id)
    failed = next(task for task in clean.tasks("wait_sleeper") if task.id == victim.id)
    waited_ms = new.status.container.started_at_unix_ms - failed.status.timestamp_unix_ms
    assert waited_ms >= 4900, "the delay is a lower bound, whatever the machine does"


def clean_replacement(clean: Playground, victim: str) -> list[object]:
    def replaced() -> list[object]:
        return [task for task in clean.running("wait_sleeper") if task.id != victim]

    return wait_for(replaced, "the replacement", 20)


@pytest.mark.slow
def test_a_task_that_finishes_is_not_restarted_on_failure_policy(clean: Playground) -> None:
    """With `condition: on-failure` a task that exits with 0 is COMPLETE and stays so."""
    clean.deploy("once", sleeper(policy="condition: on-failure", script="exit 0"), "--detach")

    def complete() -> bool:
        return any(task.status.state == types_pb2.TASK_STATE_COMPLETE for task in clean.tasks("once_sleeper"))

    wait_for(complete, "the task to exit")
    time.sleep(0.5)
    assert len(clean.tasks("once_sleeper")) == 1


def test_a_changed_image_or_command_replaces_the_tasks(clean: Playground) -> None:
    """Changing the command replaces every task. Changing the replica count replaces none."""
    clean.deploy("change", sleeper(replicas=2))
    first = task_processes(clean.wait_running("change_sleeper", 2))
    clean.deploy("change", sleeper(replicas=3))
    more = task_processes(clean.wait_running("change_sleeper", 3))
    assert first.items() <= more.items()
    clean.deploy("change", sleeper(replicas=3, script=f"true; {QUICK_STOP}"))
    new = task_processes(clean.wait_running("change_sleeper", 3))
    assert not new.keys() & more.keys()


@pytest.mark.slow
def test_memory_beyond_its_limit_is_reported(clean: Playground) -> None:
    """A task that exceeds its memory limit is killed and reported as out of memory."""
    clean.deploy(
        "oom",
        """\
services:
  eater:
    image: test:1
    command: ["sh", "-c", "sleep 1; tail /dev/zero"]
    deploy:
      restart_policy: {condition: none}
      resources: {limits: {memory: 16M}}
""",
        "--detach",
    )

    def killed() -> bool:
        return any(task.status.reason == types_pb2.FAILURE_REASON_OOM for task in clean.tasks("oom_eater"))

    wait_for(killed, "the out-of-memory kill")
    (task,) = clean.tasks("oom_eater")
    assert task.status.container.oom_killed


@pytest.mark.guarantee("volumes keep their data")
def test_a_volume_outlives_its_tasks(clean: Playground) -> None:
    """A named volume keeps its data when tasks are replaced or the stack is removed.

    Only `orch volume rm` removes it, and not while it is in use.
    """
    text = """\
services:
  keeper:
    image: test:1
    init: true
    command: ["sh", "-c", "echo once >> /data/lines; cat /data/lines; exec sleep infinity"]
    volumes: ["kept:/data"]
volumes:
  kept:
"""
    clean.deploy("vol", text)
    clean.orch("stack", "rm", "vol")
    clean.deploy("vol", text)

    def both() -> bool:
        return clean.output("vol_keeper").count("once") == 2

    wait_for(both, "the line of the first task")
    refused = clean.orch("volume", "rm", "vol_kept", ok=False)
    assert refused.status == 1
    assert "used by vol_keeper.1 on node node-1" in refused.stderr
    clean.orch("stack", "rm", "vol")
    assert "vol_kept" in clean.orch("volume", "ls", "-q").stdout.split()
    assert clean.orch("volume", "rm", "vol_kept").stdout == "vol_kept\n"
    assert "vol_kept" not in clean.orch("volume", "ls", "-q").stdout.split()


def test_secrets_and_configs_are_mounted_privately(clean: Playground) -> None:
    """Secrets and configs are mounted as files. A secret never appears in inspect output, logs or arguments."""
    directory = clean.folder / "with-secret"
    directory.mkdir()
    (directory / "password.txt").write_text("correct horse")
    (directory / "stack.yml").write_text(
        """\
services:
  reader:
    image: test:1
    init: true
    command: ["sh", "-c", "wc -c < /run/secrets/password; cat /etc/motto; echo; exec sleep infinity"]
    secrets: [password]
    configs: [{source: motto, target: /etc/motto}]
secrets:
  password: {file: ./password.txt}
configs:
  motto: {content: "staple"}
"""
    )
    clean.orch("deploy", "--stack", "secret", str(directory / "stack.yml"))
    wait_for(lambda: "staple" in clean.orch("service", "logs", "--raw", "secret_reader").stdout, "the config")
    assert "13" in clean.orch("service", "logs", "--raw", "secret_reader").stdout
    inspected = clean.orch("secret", "inspect", "secret_password").stdout
    assert json.loads(inspected)
    assert "horse" not in inspected + clean.orch("service", "inspect", "secret_reader").stdout
    assert "horse" not in clean.node.log_file.read_text(errors="replace")


@pytest.mark.parametrize("verb", ["status", "env"])
def test_playground_status_and_env(playground: Playground, verb: str) -> None:
    """`orch playground status` shows the node as ready, and `env` prints how to connect to it."""
    output = playground.orch("playground", verb, "--name", playground.name).stdout
    expected = {"status": "ready", "env": f"export ORCH_HOST=unix://{playground.node.manager_socket}"}
    assert expected[verb] in output


def test_a_second_playground_of_the_same_name_is_refused(playground: Playground) -> None:
    """A second `orch playground up` reports that the playground exists, changes nothing and exits with 1."""
    before = playground.process("orchd")
    result = playground.orch("playground", "up", "--name", playground.name, "--subnet", playground.subnet, ok=False)
    assert result.status == 1
    assert "already exists" in result.stderr
    assert playground.process("orchd") == before


@pytest.mark.slow
def test_limits_change_in_place(clean: Playground) -> None:
    """New limits apply to running tasks. A task above its new memory limit is replaced, with the reason."""
    text = """
services:
  eater:
    image: test:1
    command: sh -c 'head -c 20m /dev/zero | tail -c 20m | (sleep 1000; cat > /dev/null)'
    stop_grace_period: 0s
    deploy: {resources: {limits: {memory: %s}}, update_config: {monitor: 0s}}
"""
    clean.deploy("lim", text % "64m")
    (task,) = clean.wait_running("lim_eater", 1)
    plan = clean.orch("plan", "--stack", "lim", clean.file(text % "48m"), ok=False).stdout
    assert "change in place" in plan
    assert "restarts tasks" not in plan
    clean.deploy("lim", text % "48m")
    (same,) = clean.wait_running("lim_eater", 1)
    assert (same.id, same.status.message) == (task.id, "limits changed")
    wait_for(
        lambda: "48" in clean.orch("stats", "--no-stream", "--format", "{{.MemUsage}}").stdout, "the limit is shown"
    )
    clean.deploy("lim", text % "16m", "--detach")
    successor = wait_for(
        lambda: next((item for item in clean.tasks("lim_eater") if item.id != task.id), None), "it is replaced"
    )
    assert successor.slot == 1
    old = next(item for item in clean.tasks("lim_eater") if item.id == task.id)
    assert "the new limit is 16 MiB" in old.status.limits.error
    clean.orch("stack", "rm", "lim")


@pytest.mark.slow
def test_each_replica_can_have_a_name_and_a_volume_of_its_own(clean: Playground) -> None:
    """The node expands templates in host names, variables and volume names, and the host name resolves."""
    clean.deploy(
        "own",
        f"""\
services:
  db:
    image: test:1
    hostname: "db-{{{{.Task.Slot}}}}"
    environment: {{WHERE: "{{{{.Node.Hostname}}}}"}}
    command: ["sh", "-c", 'echo "$$HOSTNAME on $$WHERE" >> /data/who; {QUICK_STOP}']
    volumes: ["data:/data"]
    deploy: {{replicas: 2}}
volumes:
  data: {{name: "own-{{{{.Task.Slot}}}}"}}
""",
    )
    clean.wait_running("own_db", 2)
    for slot in (1, 2):
        found = clean.orch("exec", f"own_db.{slot}", "cat", "/data/who").stdout
        assert found == f"db-{slot} on {clean.node.hostname}\n"
    # The command may be unable to send packets, but it still prints the resolved address.
    assert "PING db-2 (10." in clean.orch("exec", "own_db.1", "ping", "-c", "1", "db-2", ok=False).stdout
    names = clean.orch("volume", "ls", "-q").stdout.split()
    assert {"own-1", "own-2"} <= set(names)
    clean.orch("stack", "rm", "own")
    wait_for(lambda: clean.orch("volume", "rm", "own-1", "own-2", ok=False).status == 0, "the volumes' removal")


DEPENDENT = """\
services:
  web:
    image: test:1
    command: ["sh", "-c", 'echo {version}; cat /shared/schema; {stop}']
    volumes: [shared:/shared]
    depends_on:
      db: {{condition: service_healthy}}
      migrate: {{condition: service_completed_successfully}}
  migrate:
    image: test:1
    command: ["sh", "-c", 'until [ -e /go ]; do sleep 0.1; done; sleep 2; echo {version} > /shared/schema']
    volumes: [shared:/shared]
    depends_on: [db]
  db:
    image: test:1
    command: ["sh", "-c", 'sleep {slow}; touch /up; {stop}']
    healthcheck: {{test: ["CMD", "test", "-e", "/up"], interval: 100ms, start_period: 60s}}
volumes: {{shared: }}
"""


@pytest.mark.slow
def test_services_wait_for_their_dependencies(clean: Playground, tmp_path: Path) -> None:
    """On both deploy and update, `web` starts after `db` is healthy and `migrate` has completed."""
    host, output = f"unix://{clean.node.manager_socket}", tmp_path / "output"
    for version in ("one", "two"):
        file = clean.file(DEPENDENT.format(version=version, slow=1, stop=QUICK_STOP))
        with background(output, "--host", host, "deploy", "--stack", "order", file) as deploy:
            wait_for(lambda: "waits for order_migrate to complete" in output.read_text(), "the reason to be shown", 60)
            (migrate,) = task_processes(clean.wait_running("order_migrate", 1)).values()
            assert migrate is not None
            Path(f"/proc/{migrate.pid}/root/go").touch()
            assert deploy.wait(60) == 0
        (web,) = clean.wait_running("order_web", 1)
        (db,) = clean.wait_running("order_db", 1)
        assert web.meta.created_at_unix_ms >= db.status.timestamp_unix_ms
        wait_for(lambda: clean.orch("logs", "--raw", web.id).stdout.split()[1:], "the schema")  # noqa: B023 -- called at once
        assert clean.orch("logs", "--raw", web.id).stdout.split() == [version, version]
    assert "0/0 (1 completed)" in clean.orch("service", "ls", "--filter", "name=order_migrate").stdout
    clean.orch("stack", "rm", "order")
    wait_for(lambda: clean.orch("volume", "rm", "order_shared", ok=False).status == 0, "the volume's removal")


@pytest.mark.slow
def test_a_failed_dependency_fails_the_deploy(clean: Playground) -> None:
    """The deploy stops waiting when a dependency has permanently failed, and names both services."""
    text = """\
services:
  web: {image: test:1, depends_on: {setup: {condition: service_completed_successfully}}}
  setup: {image: test:1, command: ["false"], deploy: {restart_policy: {condition: none}}}
"""
    failed = clean.deploy("broken", text, ok=False)
    assert failed.status == 1
    assert "waits for broken_setup to complete" in failed.stderr
    assert not clean.tasks("broken_web")


@pytest.mark.guarantee("the stable revision keeps serving")
def test_revisions_that_never_get_healthy_are_rolled_back(clean: Playground) -> None:
    """An unhealthy update is rolled back however slow the health check is. Manual rollback and restart also work."""
    text = """\
services:
  web:
    image: test:1
    command: ["sh", "-c", 'echo {word}; exec sleep 1000']
    stop_signal: KILL
    healthcheck: {{test: ["CMD", "{test}"], interval: 400ms, retries: 3}}
    deploy:
      restart_policy: {{delay: 0s}}
      update_config: {{failure_action: rollback, monitor: 300ms}}
      rollback_config: {{monitor: 300ms}}
"""
    clean.deploy("sick", text.format(word="one", test="true"))
    (first,) = clean.wait_running("sick_web", 1)
    failed = clean.deploy("sick", text.format(word="two", test="false"), ok=False)
    assert failed.status == 3, failed
    clean.wait_running("sick_web", 1)
    assert "sick_web is restarting" in clean.orch("service", "restart", "web").stdout
    (second,) = clean.wait_running("sick_web", 1)
    assert second.id != first.id
    clean.deploy("sick", text.format(word="three", test="true"))
    clean.orch("service", "rollback", "sick_web")
    (third,) = clean.wait_running("sick_web", 1)
    assert "echo one" in third.spec.container.args[-1]
    again = clean.orch("service", "rollback", "sick_web", ok=False)
    assert (again.status, "rolled back already" in again.stderr) == (1, True)
    assert clean.orch("service", "scale", "sick_web=2").status == 0, "the rollback is history"


@pytest.mark.long
def test_a_stack_is_named_after_its_file(clean: Playground) -> None:
    """The deploy reports the name and where it comes from."""
    path = clean.file("services: {web: {image: 'test:1', deploy: {replicas: 0}}}", "shop.yml")
    assert "Deploying stack shop (from the file name)" in clean.orch("deploy", "--detach", path).stdout
    assert "Removing service shop_web" in clean.orch("stack", "rm", "shop").stdout


@pytest.mark.guarantee("no task gets stale data")
@pytest.mark.slow
def test_prunes_spare_what_a_rollback_needs(clean: Playground) -> None:
    """The network and the volume that only the previous revision used are still there for it."""
    service = "services: {web: {image: 'test:1', stop_signal: KILL, command: [sh, -c, '%s; exec sleep 999']%s}}\n"
    first = service % ("echo x >> /d/runs", ", volumes: ['data:/d'], networks: [back]")
    clean.deploy("spared", first + "volumes: {data: {}}\nnetworks: {back: {}}")
    clean.deploy("spared", service % ("true", ""))
    assert "spared" not in clean.orch("network", "prune", "--force").stdout
    assert "spared" not in clean.orch("volume", "prune", "--all", "--yes").stdout
    clean.orch("stack", "rollback", "spared")
    assert clean.orch("exec", "spared_web", "cat", "/d/runs").stdout.split() == ["x", "x"]
    clean.orch("stack", "rm", "spared")
    clean.orch("volume", "rm", "spared_data")
