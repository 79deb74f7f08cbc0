"""Secrets as environment variables, with real containers."""

import asyncio
import subprocess
from pathlib import Path

import pytest

import orch
from support.cluster.playground_driver import Playground

pytestmark = pytest.mark.long
VALUE = "hunter2-4f1c9a"
STACK = """\
services:
  web:
    image: test:1
    init: true
    command: [sleep, "1000"]
    healthcheck: {test: 'test -n "$$KEY"', interval: 200ms}
    x-orch: {secret_environment: {KEY: key}}
secrets:
  key: {file: PATH}
"""


def test_only_the_task_sees_the_value(playground: Playground, tmp_path: Path) -> None:
    """The value reaches the task byte for byte, also after a restart and a reboot, and no output or disk."""
    file = tmp_path / "key"
    stack = STACK.replace("PATH", str(file))

    def seen() -> str:
        script = f"""test "$KEY" = "$(printf '{VALUE}\\n\\377 {{{{x}}}}')" && echo first || echo "$KEY" """
        return playground.orch("exec", "vars_web", "sh", "-c", script).stdout

    file.write_bytes(VALUE.encode() + b"\n\xff {{x}}\r\n")
    playground.deploy("vars", stack)
    assert seen() == "first\n"
    playground.kill("orchd")
    playground.recover()
    assert seen() == "first\n"
    playground.power_off(1)
    playground.recover()
    playground.orch("deploy", "--stack", "vars", playground.file(stack))
    assert seen() == "first\n"

    assert "used by service vars_web" in playground.orch("secret", "rm", "vars_key", ok=False).stderr
    playground.orch("run", "-d", "--name", "copy", "--like", "vars_web")
    assert playground.orch("exec", "copy", "sh", "-c", "echo ${KEY%%-*}").stdout == "hunter2\n"

    async def commit() -> None:
        async with orch.connect(host=f"unix://{playground.node.manager_socket}") as cluster:
            await cluster.tasks.commit("copy", "copy:1")

    asyncio.run(commit())
    for command in ("service inspect vars_web", "inspect copy", "image inspect copy:1", "events --since 1h --until 0s"):
        assert VALUE not in playground.orch(*command.split()).stdout
    state = playground.node.log_file.parent
    assert (state / "manager").is_dir()
    assert subprocess.run(["grep", "-rlsD", "skip", VALUE, state], capture_output=True, check=False).stdout == b""
    playground.orch("rm", "-f", "copy")

    file.write_text("second\n")
    playground.deploy("vars", stack)
    assert seen() == "second\n"
    playground.orch("stack", "rollback", "vars")
    assert seen() == "first\n"
    playground.orch("stack", "rm", "vars")


def test_the_manager_refuses_what_no_variable_can_hold(playground: Playground, tmp_path: Path) -> None:
    """The refusal names the secret and the variable."""
    (tmp_path / "binary").write_bytes(b"a\0b")
    playground.orch("secret", "create", "binary", str(tmp_path / "binary"))
    refused = playground.orch("run", "--secret", "binary,type=env,target=KEY", "test:1", "true", ok=False)
    assert "the secret binary contains a NUL byte, so KEY cannot contain it" in refused.stderr
    playground.orch("secret", "rm", "binary")
