"""The exit status of a deploy tells whether its programs work."""

import signal
import subprocess

import pytest

from support.cluster.playground_driver import ORCH, Playground

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("nothing is accepted silently")]

CRASHING = """\
services:
  web:
    image: test:1
    command: [sh, -c, "sleep 0.8; echo no database; exit 1"]
    deploy: {restart_policy: {delay: 0s}}
  migrate:
    image: test:1
    command: [sh, -c, "sleep 0.8; echo bad schema; exit 2"]
    deploy: {restart_policy: {condition: none}}
"""


def test_late_crashes_fail_the_deploy(clean: Playground) -> None:
    """A crash loop and a failed one-shot task are reported with their output, before the monitor period ends."""
    result = clean.deploy("late", CRASHING, "--monitor", "5m", ok=False)
    assert result.status == 1
    for args in ("times in a row", "no database", "migrate.1 failed", "bad schema"):
        assert args in result.stderr


def test_pruned_objects_are_gone_when_the_deploy_returns(clean: Playground) -> None:
    """A script can list configs and networks right after `--prune`."""
    web = "services:\n  web: {image: test:1, stop_signal: KILL%s}\n"
    declared = "configs: {old: {content: text}}\nnetworks: {old: {}}\n"
    clean.deploy("lean", web % ", configs: [old], networks: [old]" + declared)
    result = clean.deploy("lean", web % "", "--prune")
    for kind in ("config", "network"):
        assert f"Removing {kind} lean_old" in result.stdout
        assert "lean_old" not in clean.orch(kind, "ls").stdout


def test_a_plan_accepts_an_image_that_the_deploy_would_build(clean: Playground) -> None:
    """The image is not looked up, since it does not exist yet."""
    text = "services:\n  web: {image: 127.0.0.1:1/unbuilt:1, build: {dockerfile_inline: FROM test:1}}\n"
    result = clean.orch("plan", "--stack", "unbuilt", clean.file(text), ok=False)
    assert (result.status, "unbuilt_web: 1 placed" in result.stdout) == (1, True), result


def test_ctrl_c_stops_waiting_but_not_the_deploy(clean: Playground) -> None:
    """The command exits with status 0 and says how to follow the deploy."""
    file = clean.file("services: {web: {image: 'test:1', stop_signal: KILL}}")
    host = f"unix://{clean.node.manager_socket}"
    command = [ORCH, "--host", host, "deploy", "--stack=left", "--monitor=1m", "--progress=json", file]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert "running" in process.stderr.readline()
        process.send_signal(signal.SIGINT)
        assert process.stderr.read().endswith("the deploy continues: follow it with `orch stack ps left`\n")
    assert process.returncode == 0
    clean.wait_running("left_web", 1)
