"""The program's process: exit codes, users, environment, signals, init."""

import os
import signal
from pathlib import Path

import pytest

from orch_runtime.config import ContainerConfig
from orch_runtime.errors import ContainerExists, ContainerNotFound, StartFailed, WrongState
from orch_runtime.supervisor.start_queue import MAX_IN_FLIGHT
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, first_exit, setting, wait_for


@pytest.mark.parametrize(
    ("args", "code", "reason"),
    [
        (["no-such-program"], 127, "not found on PATH"),
        (["/no/such"], 127, "no such file"),
        (["/etc/passwd"], 126, "Permission denied"),
        (["/home"], 126, "Permission denied"),
    ],
)
def test_program_that_cannot_run(
    node: RuntimeNode, client: RuntimeClient, args: list[str], code: int, reason: str
) -> None:
    """If the program cannot be executed, `run` fails with the shell's exit code and a reason, and cleans up."""
    with pytest.raises(StartFailed, match=reason) as caught:
        client.run(node.plan(args))
    assert caught.value.exit_code == code
    assert client.list() == []


def test_exit_codes(node: RuntimeNode, client: RuntimeClient) -> None:
    """The program's exit code appears unchanged in the event and in the list."""
    client.subscribe()
    for code in (0, 1, 42, 255):
        plan = node.plan(["sh", "-c", f"exit {code}"])
        client.run(plan)
        event = first_exit(client, plan["id"])
        assert (event.code, event.signal, event.oom_killed) == (code, 0, False)
        state = client.state(plan["id"])
        assert (state.status, state.exit_code, state.exit_known) == ("exited", code, True)
        assert state.created_at_unix_ms <= state.started_at_unix_ms <= state.finished_at_unix_ms
        client.delete(plan["id"])
        with pytest.raises(ContainerNotFound):
            client.state(plan["id"])


def test_killed_is_137(node: RuntimeNode, client: RuntimeClient) -> None:
    """A container killed by SIGKILL reports 137 and the signal."""
    plan = node.plan(["sleep", "100"])
    client.run(plan)
    client.kill(plan["id"], signal.SIGKILL)
    state = node.wait_exit(client, plan["id"])
    assert (state.exit_code, state.exit_signal) == (137, 9)
    client.delete(plan["id"])


def test_terminated_by_handler_and_by_init(node: RuntimeNode, client: RuntimeClient) -> None:
    """SIGTERM reaches a handler in PID 1. With `init`, a program without a handler exits with 143."""
    handled = node.plan(["sh", "-c", "trap 'exit 5' TERM; echo ready; while :; do sleep 0.01; done"])
    client.run(handled)
    wait_for(lambda: "ready" in node.output(handled["id"]), "the trap")
    client.kill(handled["id"], signal.SIGTERM)
    assert node.wait_exit(client, handled["id"]).exit_code == 5
    plain = node.plan(["sleep", "100"], init=True)
    client.run(plain)
    client.kill(plain["id"], signal.SIGTERM)
    assert node.wait_exit(client, plain["id"]).exit_code == 143
    for plan in (handled, plain):
        client.delete(plan["id"])


def test_init_has_its_own_name(node: RuntimeNode, client: RuntimeClient) -> None:
    """`ps` and `top` do not show the supervisor's command line."""
    script = "cat /proc/1/comm; tr -d '\\0' </proc/1/cmdline"
    _, output = node.run_to_completion(client, node.plan(["sh", "-c", script], init=True))
    assert output.split() == ["orch-init", "orch-init"]


@pytest.mark.parametrize("user", ["root", "web"])
def test_the_log_is_reachable_through_init(node: RuntimeNode, client: RuntimeClient, user: str) -> None:
    """Cron jobs and commands can write to /proc/1/fd/1, although the init process stays closed to them."""
    plan = node.plan(["sleep", "60"], init=True, user=user)
    client.run(plan)
    result = client.exec(plan["id"], ["sh", "-c", "echo out >/proc/1/fd/1 && echo err >/proc/1/fd/2"])
    assert (result.exit_code, result.output) == (0, "")
    assert "denied" in client.exec(plan["id"], ["cat", "/proc/1/environ"]).output
    script = "cd /proc/1/fd && echo '#!/bin/sh' >program && chmod +x program && ./program"
    assert "./program: Permission denied" in client.exec(plan["id"], ["sh", "-c", script]).output
    client.delete(plan["id"], force=True)
    assert (node.output(plan["id"], "stdout"), node.output(plan["id"], "stderr")) == ("out\n", "err\n")


def test_a_queued_container_does_not_stand_for_the_node(own_node: RuntimeNode) -> None:
    """A container that waits for its turn has no PID and no cgroup. Requests for it must not reach the others."""
    with own_node.client() as client:
        bystander = own_node.plan(["sleep", "60"])
        client.run(bystander)

        def start_slowly(config: ContainerConfig) -> None:
            config.start_hooks = [{"path": "/bin/sleep", "args": ["sleep", "60"], "env": [], "timeout_s": 60}]

        slow = [own_node.plan(["true"], change=start_slowly) for _ in range(MAX_IN_FLIGHT)]
        queued = own_node.plan(["true"])
        for plan in (*slow, queued):
            client.send("run", plan=plan)
        try:
            assert client.call("processes", id=queued["id"])["pids"] == []
            with pytest.raises(WrongState):
                client.update(queued["id"], {"pids_max": 1})
            for all_processes in (False, True):
                with pytest.raises(WrongState):
                    client.kill(queued["id"], signal.SIGKILL, all_processes=all_processes)
            assert client.exec(bystander["id"], ["echo", "alive"]).output == "alive\n"
        finally:
            for plan in slow:
                client.kill(plan["id"], signal.SIGKILL)


def test_init_reaps_and_passes_the_code(node: RuntimeNode, client: RuntimeClient) -> None:
    """With `init`, the program is not PID 1, orphans are reaped and the program's exit code is preserved."""
    # A zombie stays in /proc.
    script = "echo pid $$; orphan=$(sleep 0.05 & echo $!); while [ -e /proc/$orphan ]; do sleep 0.01; done; exit 9"
    state, output = node.run_to_completion(client, node.plan(["sh", "-c", script], init=True))
    assert state.exit_code == 9
    assert output.splitlines()[0] != "pid 1"


@pytest.mark.parametrize(
    ("user", "identity"),
    [
        ("web", "uid=1000(web) gid=1001(web) groups=1001(web),2000(extra)"),
        ("web:other", "uid=1000(web) gid=3000(other) groups=3000(other)"),
        ("1000", "uid=1000(web) gid=1001(web) groups=1001(web),2000(extra)"),
        ("4321", "uid=4321 gid=0(root) groups=0(root)"),
        ("4321:5", "uid=4321 gid=5 groups=5"),
    ],
)
def test_users(node: RuntimeNode, client: RuntimeClient, user: str, identity: str) -> None:
    """A user is resolved in the container's own /etc/passwd and /etc/group, with supplementary groups and HOME."""
    state, output = node.run_to_completion(
        client, node.plan(["sh", "-c", "id; echo $HOME; grep CapEff /proc/self/status"], user=user)
    )
    assert state.exit_code == 0
    lines = output.splitlines()
    assert lines[0] == identity
    assert lines[1] == ("/home/web" if "web" in identity else "/")
    assert int(lines[2].split()[1], 16) == 0


def test_the_default_user_is_a_member_of_its_group(node: RuntimeNode, client: RuntimeClient) -> None:
    """As in Docker, root's primary group is also a supplementary group."""
    assert node.run_to_completion(client, node.plan(["id"]))[1] == "uid=0(root) gid=0(root) groups=0(root)\n"


def test_unknown_user(node: RuntimeNode, client: RuntimeClient) -> None:
    """An unknown user name produces a clear error."""
    with pytest.raises(StartFailed, match="'nobody-here' is not in the container's /etc/passwd"):
        client.run(node.plan(["true"], user="nobody-here"))


def test_standard_streams_of_a_user(node: RuntimeNode, client: RuntimeClient) -> None:
    """A program that is not root can open its own /dev/stdout and /dev/stderr."""
    plan = node.plan(["sh", "-c", "echo out > /dev/stdout; echo err > /dev/stderr"], user="web")
    state, _ = node.run_to_completion(client, plan)
    assert state.exit_code == 0
    assert node.output(plan["id"], "stdout") == "out\n"
    assert node.output(plan["id"], "stderr") == "err\n"


def test_environment_cwd_umask_and_limits(node: RuntimeNode, client: RuntimeClient) -> None:
    """The environment, working directory (created if missing), umask and limits come only from the plan."""

    def change(config: ContainerConfig) -> None:
        config.env.append("A=b=c")
        config.cwd = "/not/there/yet"
        config.rlimits = {"nofile": (512, 1024)}

    script = "env | grep -v -E '^(PWD|SHLVL|PATH|OLDPWD)='; pwd; umask; ulimit -n; ulimit -Hn; ls /proc/self/fd"
    plan = node.plan(["sh", "-c", script], change=change)
    plan["process"]["user"]["umask"] = 0o077
    _, output = node.run_to_completion(client, plan)
    assert sorted(output.split()[:2]) == ["A=b=c", "HOME=/root"]
    assert output.split()[2:6] == ["/not/there/yet", "0077", "512", "1024"]
    # 0, 1, 2 and the directory that ls itself reads.
    assert output.split()[6:] == ["0", "1", "2", "3"]


def test_signals_are_default(node: RuntimeNode, client: RuntimeClient) -> None:
    """No signal is ignored or blocked when the program starts."""
    _, output = node.run_to_completion(client, node.plan(["grep", "-E", "SigBlk|SigIgn", "/proc/self/status"]))
    assert [int(line.split()[1], 16) for line in output.splitlines()] == [0, 0]


def test_oversized_rlimit_is_clamped_with_a_warning(node: RuntimeNode, client: RuntimeClient) -> None:
    """A limit above the node's hard limit is clamped with a warning."""
    if int(Path("/proc/self/status").read_text().split("CapEff:\t")[1].split()[0], 16) >> 24 & 1:
        pytest.skip("this machine has CAP_SYS_RESOURCE: nothing is clamped")
    plan = node.plan(["true"], change=setting(rlimits={"nofile": (1 << 30, 1 << 30)}))
    assert any("lowered" in warning for warning in client.run(plan).warnings)
    node.wait_exit(client, plan["id"])
    client.delete(plan["id"])


def test_create_then_start(node: RuntimeNode, client: RuntimeClient) -> None:
    """A created container has a process, but its program runs only after start."""
    plan = node.plan(["echo", "hello"])
    created = client.create(plan)
    assert created.status == "created"
    assert created.pid > 0
    assert node.output(plan["id"]) == ""
    client.start(plan["id"])
    node.wait_exit(client, plan["id"])
    assert node.output(plan["id"]) == "hello\n"
    with pytest.raises(WrongState):
        client.start(plan["id"])
    client.delete(plan["id"])


def test_create_then_delete(node: RuntimeNode, client: RuntimeClient) -> None:
    """A created container can be deleted without ever running."""
    plan = node.plan(["echo", "never"])
    client.create(plan)
    client.delete(plan["id"])
    assert client.list() == []
    assert node.output(plan["id"]) == ""


def test_requests_are_idempotent(node: RuntimeNode, client: RuntimeClient) -> None:
    """Repeating a run returns the same container. A different plan with the same ID is rejected."""
    plan = node.plan(["sleep", "100"], container_id="twice")
    first = client.run(plan)
    assert client.run(plan).pid == first.pid
    with pytest.raises(ContainerExists):
        client.run(node.plan(["sleep", "101"], container_id="twice"))
    with pytest.raises(WrongState):
        client.delete("twice")
    client.delete("twice", force=True)
    with pytest.raises(ContainerNotFound):
        client.delete("twice")


def test_given_descriptors(node: RuntimeNode, client: RuntimeClient) -> None:
    """Descriptors sent with the request become the program's standard streams."""
    reader, writer = os.pipe()
    with open("/dev/null", "rb") as null:  # noqa: PTH123
        plan = node.plan(["sh", "-c", "echo out; echo err >&2"])
        client.run(plan, [null.fileno(), writer, writer])
    os.close(writer)
    node.wait_exit(client, plan["id"])
    with os.fdopen(reader) as file:
        assert file.read() == "out\nerr\n"
    client.delete(plan["id"])


def test_kill_all(node: RuntimeNode, client: RuntimeClient) -> None:
    """Kill with `all` signals every process in the container, including grandchildren."""
    plan = node.plan(["sh", "-c", "sleep 100 & sleep 100 & trap : TERM; echo ready; wait; wait; exit 3"])
    client.run(plan)
    wait_for(lambda: "ready" in node.output(plan["id"]), "start")
    client.kill(plan["id"], signal.SIGTERM, all_processes=True)
    assert node.wait_exit(client, plan["id"]).exit_code == 3
    client.delete(plan["id"])
