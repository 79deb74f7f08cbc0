"""Recovery after the runtime's processes are killed at arbitrary points."""

import fcntl
import os
import random
import shutil
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest

from orch_runtime.daemon import ensure_keeper
from orch_runtime.errors import RuntimeUnavailable, SupervisorRefused
from orch_runtime.keeper import sealed_program
from orch_runtime.plan import Plan
from orch_runtime.protocol import ContainerState
from support.processes import idle_shell
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import BUSYBOX, RuntimeNode, kill_and_wait, wait_for

SEED = int(os.environ.get("ORCH_TEST_SEED", "1"))


def _run_with_retries(node: RuntimeNode, plans: list[Plan]) -> None:
    """Runs each container, reconnecting and retrying as the agent does."""
    waiting = {plan["id"]: plan for plan in plans}
    deadline = time.monotonic() + 30
    while waiting:
        assert time.monotonic() < deadline, f"not started: {list(waiting)}"
        try:
            with node.client() as client:
                sent = {client.send("run", plan=plan): name for name, plan in waiting.items()}
                for seq, name in sent.items():
                    client.wait(seq)
                    del waiting[name]
        except RuntimeUnavailable:
            continue


def _final_states(node: RuntimeNode) -> dict[str, ContainerState]:
    """Waits until every container has exited. Reconnects, because a killed supervisor may still accept a client."""

    def all_exited() -> dict[str, ContainerState] | None:
        try:
            with node.client() as client:
                states = {state.id: state for state in client.list()}
        except RuntimeUnavailable:
            return None
        return states if all(state.status == "exited" for state in states.values()) else None

    states: dict[str, ContainerState] = wait_for(all_exited, f"all exits (seed {SEED})", 30.0)
    return states


@pytest.mark.slow
def test_supervisor_killed_while_containers_start_and_exit(own_node: RuntimeNode) -> None:
    """Six supervisor crashes lose no container, exit code or output, and no container runs twice."""
    node = own_node
    choose = random.Random(SEED)
    expected: dict[str, int] = {}
    lines = 20
    for _ in range(6):
        plans = []
        for _ in range(6):
            code = choose.randrange(1, 120)
            pause = choose.choice(["0", "0.05", "0.2"])
            count = f"i=0; while [ $i -lt {lines} ]; do echo line $i; i=$((i+1)); done"
            script = f"echo x >> /count; {count}; sleep {pause}; exit {code}"
            plan = node.plan(["sh", "-c", script])
            expected[plan["id"]] = code
            plans.append(plan)
        supervisor = node.pids()["supervisor"]
        killer = threading.Timer(choose.random() * 0.05, os.kill, (supervisor, 9))
        killer.start()
        _run_with_retries(node, plans)
        killer.join()
    states = _final_states(node)
    wrong = [state for name, state in states.items() if state.exit_code != expected[name]]
    assert wrong == [], f"seed {SEED}"
    assert states.keys() == expected.keys()
    for name in expected:
        output = node.output(name).splitlines()
        assert set(output) == {f"line {number}" for number in range(lines)}, f"{name}, seed {SEED}"
        count = (node.directory / "layers" / name / "upper" / "count").read_text()
        assert count == "x\n", f"{name} ran {len(count.split())} times, seed {SEED}"


def _children(pid: int) -> list[int]:
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []


def _supervisor_of(keeper: int) -> int:
    """Returns the supervisor's PID even if it is unresponsive, or 0 if there is none."""
    for pid in _children(keeper):
        try:
            if b"orch_runtime.supervisor.main" in Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
        except OSError:
            continue
    return 0


def _kill(pid: int) -> None:
    """Kills a process if it exists. Ignores PID 0, which would kill our own process group."""
    if pid > 0:
        with suppress(ProcessLookupError):
            os.kill(pid, 9)


@pytest.mark.parametrize("rounds", [2, pytest.param(100, marks=pytest.mark.long)])
def test_keeper_and_supervisor_killed_in_each_others_restarts(own_node: RuntimeNode, rounds: int) -> None:
    """The runtime recovers if either process dies while the other is starting.

    Each container runs once and no exit code is wrong. Output and exit codes may be lost only if a container exits
    while both are down, and the loss is reported.
    """
    node = own_node
    choose = random.Random(SEED)
    expected: dict[str, int] = {}
    for _ in range(rounds):
        codes = [choose.randrange(1, 120) for _ in range(4)]
        scripts = [f"echo x >> /count; echo said; sleep {choose.choice([0, 0.1, 0.3])}; exit {code}" for code in codes]
        plans = [node.plan(["sh", "-c", script]) for script in scripts]
        expected |= {plan["id"]: code for plan, code in zip(plans, codes, strict=True)}
        _run_with_retries(node, plans)
        for _ in range(choose.randrange(3)):
            _kill(_supervisor_of(int((node.root / "keeper.lock").read_text())))
            time.sleep(choose.random() * 0.1)
        kill_and_wait(int((node.root / "keeper.lock").read_text()))
        time.sleep(choose.random() * 0.05)
        node.start()
        _kill(_supervisor_of(int((node.root / "keeper.lock").read_text())))
    states = _final_states(node)
    assert states.keys() == expected.keys()
    for name, state in states.items():
        assert state.exit_code == (expected[name] if state.exit_known else 137), f"{name}, seed {SEED}: {state}"
        assert (node.directory / "layers" / name / "upper" / "count").read_text() == "x\n", f"{name}, seed {SEED}"
        assert set(node.output(name).splitlines()) <= {"said"}, f"{name}, seed {SEED}"


@pytest.mark.slow
def test_created_container_survives_the_supervisor(own_node: RuntimeNode) -> None:
    """A created container survives a supervisor crash and can be started afterwards."""
    plan = own_node.plan(["sh", "-c", "echo started; exit 6"])
    with own_node.client() as client:
        client.create(plan)
    kill_and_wait(own_node.pids()["supervisor"])
    with own_node.client() as client:
        assert client.state(plan["id"]).status == "created"
        client.start(plan["id"])
        assert own_node.wait_exit(client, plan["id"]).exit_code == 6
    assert own_node.output(plan["id"]) == "started\n"


@pytest.mark.slow
def test_exit_while_the_supervisor_is_down(own_node: RuntimeNode) -> None:
    """Output and exit codes are preserved while no supervisor is running."""
    plan = own_node.plan(["sh", "-c", "trap 'echo last words; exit 21' USR1; echo ready; while :; do sleep 0.01; done"])
    with own_node.client() as client:
        pid = client.run(plan).pid
    wait_for(lambda: "ready" in own_node.output(plan["id"]), "start")
    os.kill(own_node.pids()["supervisor"], 9)
    os.kill(pid, 10)
    with own_node.client() as client:
        assert own_node.wait_exit(client, plan["id"]).exit_code == 21
    assert own_node.output(plan["id"]) == "ready\nlast words\n"


@pytest.mark.slow
def test_keeper_killed(own_node: RuntimeNode) -> None:
    """Killing the keeper stops no container. A new keeper adopts them with their output and can stop them."""
    script = "trap 'echo bye; exit 33' USR1; i=0; while :; do i=$((i+1)); echo $i; sleep 0.02; done"
    plan = own_node.plan(["sh", "-c", script])
    with own_node.client() as client:
        pid = client.run(plan).pid
    wait_for(lambda: own_node.output(plan["id"]), "output")
    own_node.kill_keeper()
    assert Path(f"/proc/{pid}").exists()
    own_node.start()
    with own_node.client() as client:
        assert client.state(plan["id"]).status == "running"
        assert client.state(plan["id"]).pid == pid
        assert client.exec(plan["id"], ["echo", "in"]).output == "in\n"
        os.kill(pid, 10)
        state = own_node.wait_exit(client, plan["id"])
        # Linux 6.15 provides the exit code of a non-child process. On older kernels it is reported as unknown.
        assert state.exit_code == 33 if state.exit_known else state.exit_code == 137
    numbers = own_node.output(plan["id"]).split()[:-1]
    assert numbers == [str(number + 1) for number in range(len(numbers))]


@pytest.mark.slow
def test_exit_while_the_keeper_is_down(own_node: RuntimeNode) -> None:
    """On Linux 6.15, the exit code is recovered if a container exits while no keeper is running."""
    plans = [
        own_node.plan(["sh", "-c", f"trap 'exit {code}' USR1; echo ready; while :; do sleep 0.01; done"])
        for code in (41, 42)
    ]
    waiting = own_node.plan(["sh", "-c", "exit 43"])
    with own_node.client() as client:
        pids = [client.run(plan).pid for plan in plans]
        client.create(waiting)
    for plan in plans:
        wait_for(lambda plan=plan: own_node.output(plan["id"]), "start")  # type: ignore[misc]
    own_node.kill_keeper()
    os.kill(pids[0], 10)
    wait_for(lambda: not Path(f"/proc/{pids[0]}").exists(), "the first exit")
    own_node.start()
    kill_and_wait(own_node.pids()["supervisor"])
    with own_node.client() as client:
        client.start(waiting["id"])
        os.kill(pids[1], 10)
        for plan, code in zip([*plans, waiting], (41, 42, 43), strict=True):
            state = own_node.wait_exit(client, plan["id"])
            assert state.exit_code == (code if state.exit_known else 137)
            assert state.exit_known or not _kernel_reports_exits()


def _kernel_reports_exits() -> bool:
    return tuple(int(part) for part in os.uname().release.split(".")[:2]) >= (6, 15)


@pytest.mark.slow
def test_a_keeper_starts_while_its_lock_is_probed(own_node: RuntimeNode) -> None:
    """The process that starts a keeper polls its lock, and may be preempted while it holds it."""
    own_node.kill_keeper()
    with (own_node.root / "keeper.lock").open() as probe:
        fcntl.flock(probe, fcntl.LOCK_SH)
        threading.Timer(1, probe.close).start()
        own_node.start()
    assert own_node.pids()["keeper"] == int((own_node.root / "keeper.lock").read_text())


@pytest.mark.slow
def test_second_keeper_exits(own_node: RuntimeNode) -> None:
    """Starting a second keeper for the same directory has no effect."""
    before = own_node.pids()
    ensure_keeper(str(own_node.root), own_node.cgroup_parent)
    assert own_node.pids() == before


@pytest.mark.slow
def test_shutdown_is_refused_while_containers_run(own_node: RuntimeNode) -> None:
    """A shutdown that is not forced leaves running containers alone."""
    with own_node.client() as client:
        client.run(own_node.plan(["sleep", "100"]))
        with pytest.raises(SupervisorRefused):
            client.shutdown()
        assert client.list()[0].status == "running"


@pytest.mark.slow
def test_managed_process_restarts_with_its_descriptors(own_node: RuntimeNode, tmp_path: Path) -> None:
    """A managed process is restarted when it dies and receives the descriptors that it stored."""
    own_node.stop()
    program = (
        "import os, sys, time; from orch_kernel.fdstore import FdStore; s = FdStore.from_environment()\n"
        "s.restore()\n"
        "s.put('pipe', list(os.pipe())) if not s.restored else None\n"
        f"open({str(tmp_path / 'log')!r}, 'a').write(f'{{os.getpid()}} {{sorted(s.restored)}}\\n')\n"
        "time.sleep(60)\n"
    )
    python = str(Path(os.sys.executable))  # type: ignore[attr-defined]
    own_node.start(managed_processes={"helper": [python, "-I", "-c", program]})
    log = tmp_path / "log"
    wait_for(lambda: log.exists() and log.read_text().count("\n") == 1, "the managed process")
    kill_and_wait(int(log.read_text().split()[0]))
    wait_for(lambda: log.read_text().count("\n") == 2, "the managed process again")
    assert log.read_text().splitlines()[1].endswith("['pipe']")


@pytest.mark.slow
def test_burst(own_node: RuntimeNode) -> None:
    """Sixty containers can be started concurrently on one connection, and deleted concurrently."""
    with own_node.client() as client:
        plans = [own_node.plan(["sleep", "1000"]) for _ in range(60)]
        for seq in [client.send("run", plan=plan) for plan in plans]:
            client.wait(seq)
        assert {state.status for state in client.list()} == {"running"}
        for seq in [client.send("delete", id=plan["id"], force=True) for plan in plans]:
            client.wait(seq)
        assert _ids(client) == []


def _ids(client: RuntimeClient) -> list[str]:
    return [state.id for state in client.list()]


@pytest.mark.slow
def test_interpreter_cannot_be_overwritten(busybox_rootfs: Path, tmp_path: Path) -> None:
    """A descriptor for the runtime's executable cannot be reopened for writing, even after the process exits."""
    program = tmp_path / "program"
    shutil.copy(BUSYBOX, program)
    sealed = sealed_program(str(program))
    with idle_shell(executable=sealed, close_fds=False) as process:
        handle = os.open(f"/proc/{process.pid}/exe", os.O_PATH)
    os.close(int(sealed.rpartition("/")[2]))
    with pytest.raises(OSError, match="Read-only file system"):
        os.open(f"/proc/self/fd/{handle}", os.O_WRONLY)
    os.close(handle)
    program.write_text("the directory itself is writable")
