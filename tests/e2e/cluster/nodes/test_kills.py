"""Repeatedly kills each component of a node during deploys.

After each round, the stack must converge with one task per slot. No acknowledged write, container or exit code may be
lost, and no kernel object may leak.
"""

import os
import random
import signal
import subprocess
import time
from pathlib import Path

import pytest

from orch_playground.processes import all_pids, identify
from orch_proto import types_pb2
from support import leaks
from support.cluster.playground_driver import ORCH, Playground, command_line, task_processes, unique_subnet, wait_for

REPLICAS = 6
MARK = "orch-kill-test"

# Every container carries this marker, so that orphans can be found.
STACK = """\
services:
  a:
    image: test:1
    command: ["sh", "-c", 'trap "exit 0" TERM; : {mark} {generation}; while :; do sleep 3600 & wait $!; done']
    ports: ["{port}:8080"]
    x-orch: {{listen_timeout: 0}}
    deploy:
      replicas: {replicas}
      update_config: {{parallelism: 0, monitor: 1s}}
      restart_policy: {{delay: 0s}}
"""


def stack_file(playground: Playground, generation: int) -> str:
    return playground.file(STACK.format(mark=MARK, generation=generation, replicas=REPLICAS, port=8070))


def containers() -> dict[int, str]:
    """Returns the main process and generation of every marked container."""
    found = {}
    for pid in all_pids():
        args = command_line(pid)
        if len(args) == 3 and MARK in args[2] and args[:2] == ["sh", "-c"] and is_namespace_init(pid):
            found[pid] = args[2].split(MARK)[1].split(";")[0].strip()
    return found


def is_namespace_init(pid: int) -> bool:
    """Returns whether a process is PID 1 of its namespace."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    numbers = next(line for line in status.splitlines() if line.startswith("NSpid:")).split()
    return numbers[-1] == "1"


def assert_each_slot_runs_once(playground: Playground, generation: int) -> None:
    tasks = playground.wait_running("kills_a", REPLICAS, limit_s=40)
    assert {task.slot for task in tasks} == set(range(1, REPLICAS + 1))
    known = {process.pid for process in task_processes(tasks).values() if process is not None}
    assert len(known) == REPLICAS, "each task has a live process"
    wait_for(lambda: containers().keys() == known, f"no other containers than {known}: {containers()}", 15)
    assert set(containers().values()) == {str(generation)}


@pytest.mark.guarantee("the cluster converges after a crash")
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "rounds",
    [pytest.param(1, id="once", marks=pytest.mark.slow), pytest.param(8, id="many", marks=pytest.mark.long)],
)
@pytest.mark.parametrize("part", ["orchd", "manager", "supervisor", "network"])
def test_deploys_survive_a_component_kill(clean: Playground, part: str, rounds: int) -> None:
    """Deploys converge with one task per slot and no leaks, even if a component is killed midway."""
    rng = random.Random(part)
    for generation in range(1, rounds + 1):
        deploy = subprocess.Popen(
            [ORCH, "deploy", "--stack", "kills", "--timeout", "45s", stack_file(clean, generation)],
            env={**os.environ, "ORCH_HOST": f"unix://{clean.node.manager_socket}"},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        # Anywhere between the first byte of the request and the last container's start.
        time.sleep(rng.uniform(0.1, 1.2))
        clean.kill(part)
        if part == "orchd":
            clean.restart_daemon()
        stdout, stderr = deploy.communicate(timeout=60)
        assert "Traceback" not in stderr
        if deploy.returncode != 0 and part in {"orchd", "manager"}:
            # The client reported that it lost the manager, so retry as a user would.
            clean.services()
            clean.orch("deploy", "--stack", "kills", stack_file(clean, generation))
        else:
            assert deploy.returncode == 0, (generation, stdout, stderr, clean.log_tail())
        assert_each_slot_runs_once(clean, generation)
    clean.orch("stack", "rm", "kills")
    wait_for(lambda: not containers(), "all containers to exit")


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_no_exit_code_is_lost_with_the_supervisor(clean: Playground) -> None:
    """Tasks that exit while the supervisor is being killed report the correct exit code."""
    codes = {f"c{code}": code for code in range(1, 9)}
    services = "\n".join(
        f"""\
  {name}:
    image: test:1
    command: ["sh", "-c", "until [ -e /go ]; do sleep 0.1; done; sleep {code / 4}; exit {code}"]
    deploy: {{restart_policy: {{condition: none}}}}"""
        for name, code in codes.items()
    )
    clean.deploy("codes", f"services:\n{services}\n", "--detach")

    def ended() -> dict[str, int | str]:
        tasks = {name: clean.tasks(f"codes_{name}") for name in codes}
        over = {
            name: found[0].status
            for name, found in tasks.items()
            if found and found[0].status.state >= types_pb2.TASK_STATE_COMPLETE
        }
        return {
            name: status.container.exit_code if status.container.HasField("exit_code") else status.error
            for name, status in over.items()
        }

    tasks = [task for name in codes for task in clean.wait_running(f"codes_{name}", 1)]
    for process in task_processes(tasks).values():
        assert process is not None
        Path(f"/proc/{process.pid}/root/go").touch()
    for _ in range(3):
        clean.kill("supervisor")
        time.sleep(0.3)
    wait_for(lambda: len(ended()) == len(codes), "all tasks to exit", 40)
    assert ended() == codes


@pytest.mark.guarantee("the cluster converges after a crash")
@pytest.mark.slow
@pytest.mark.timeout(120)
def test_containers_outlive_the_keeper(clean: Playground) -> None:
    """Containers keep running when the keeper is killed. Only their exit codes become unknown."""
    clean.orch("deploy", "--stack", "kills", stack_file(clean, 1))
    before = task_processes(clean.wait_running("kills_a", REPLICAS))
    clean.kill("keeper")
    time.sleep(1)
    assert all(process is not None and process.is_alive() for process in before.values())
    clean.orch("service", "scale", f"kills_a={REPLICAS + 1}")
    after = task_processes(clean.wait_running("kills_a", REPLICAS + 1, limit_s=40))
    assert before.items() <= after.items()


@pytest.mark.timeout(120)
@pytest.mark.parametrize("kills", [pytest.param(2, marks=pytest.mark.slow), pytest.param(5, marks=pytest.mark.long)])
def test_acknowledged_writes_survive_a_kill(clean: Playground, kills: int) -> None:
    """Secrets acknowledged just before the manager is killed still exist afterwards."""
    acknowledged = []
    for number in range(kills):
        name = f"kept-{number}"
        process = subprocess.Popen(
            [ORCH, "secret", "create", name, "-"],
            env={**os.environ, "ORCH_HOST": f"unix://{clean.node.manager_socket}"},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        process.communicate(b"x", timeout=30)
        if process.returncode == 0:
            acknowledged.append(name)
        clean.kill("manager")
        wait_for(lambda: clean.process("manager"), "the next manager")
    names = {item.secret.spec.annotations.name for item in clean.objects(types_pb2.OBJECT_KIND_SECRET)}
    assert acknowledged
    assert names >= set(acknowledged)
    for name in names:
        clean.orch("secret", "rm", name)


@pytest.mark.guarantee("containers run without managers")
@pytest.mark.slow
@pytest.mark.timeout(120)
def test_traffic_flows_while_the_daemons_are_dead(clean: Playground) -> None:
    """While orchd, the manager and the network process are dead, published ports answer and containers run."""
    clean.deploy(
        "web",
        """\
services:
  web:
    image: test:1
    init: true
    command: ["sh", "-c", "mkdir /www; echo here > /www/index.html; exec httpd -f -p 8080 -h /www"]
    ports: ["8071:8080"]
""",
    )
    assert clean.get(8071).strip() == "here"
    manager = clean.process("manager")
    daemon = clean.process("orchd")
    network = clean.process("network")
    network_pid = network.pid
    os.kill(network_pid, signal.SIGSTOP)  # if killed, it would restart too quickly
    try:
        daemon.kill()
        manager.kill()
        for _ in range(5):
            assert clean.get(8071).strip() == "here"
    finally:
        os.kill(network_pid, signal.SIGCONT)
    clean.restart_daemon()
    clean.wait_running("web_web", 1)
    assert identify(network_pid) == network


@pytest.mark.timeout(120)
@pytest.mark.long
def test_down_cleans_up_a_killed_playground(tmp_path: Path) -> None:
    """`orch playground down` cleans up after all processes were killed, and is idempotent."""
    playground = Playground(f"ruin-{os.getpid()}", unique_subnet(1), tmp_path)
    playground.down()
    before = leaks.host(playground.layout)
    playground.up()
    victims = [playground.process(part) for part in ("orchd", "manager", "keeper", "supervisor", "network")]
    for victim in victims:
        victim.kill()
    playground.down()
    playground.down()
    assert not leaks.settled_difference(before, lambda: leaks.host(playground.layout))
