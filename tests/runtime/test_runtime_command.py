"""The `orch-runtime` command line on a real node."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from orch_runtime.config import default_config
from runtime.runtime_node import RuntimeNode, wait_for

ORCH_RUNTIME = Path(sys.executable).with_name("orch-runtime")


def _command(node: RuntimeNode, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [ORCH_RUNTIME, "--root", str(node.root), *words],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


def _bundle(node: RuntimeNode, directory: Path, config: dict[str, Any]) -> str:
    directory.mkdir()
    (directory / "rootfs").symlink_to(node.rootfs)
    config["root"]["path"] = str(node.rootfs)
    (directory / "config.json").write_text(json.dumps(config))
    return str(directory)


def test_run_in_the_foreground(node: RuntimeNode, tmp_path: Path) -> None:
    """`run` uses the caller's streams, returns the program's exit code and cleans up."""
    bundle = _bundle(node, tmp_path / "b", default_config(args=["sh", "-c", "echo hello; echo oops >&2; exit 7"]))
    result = _command(node, "run", "--bundle", bundle, "fg")
    assert (result.returncode, result.stdout, result.stderr) == (7, "hello\n", "oops\n")
    assert json.loads(_command(node, "list", "--format", "json").stdout) == []


def test_life_cycle(node: RuntimeNode, tmp_path: Path) -> None:
    """The create, start, state, exec, kill and delete commands follow the OCI specification."""
    bundle = _bundle(node, tmp_path / "b", default_config(args=["sleep", "100"]))
    pid_file = tmp_path / "pid"
    # The container inherits these streams. With pipes, `communicate` would block until it exits.
    create = [ORCH_RUNTIME, "--root", str(node.root), "create", "-b", bundle]
    nowhere = subprocess.DEVNULL
    done = subprocess.run(
        [*create, "--pid-file", str(pid_file), "oci"], stdout=nowhere, stderr=nowhere, timeout=30, check=False
    )
    assert done.returncode == 0
    state = json.loads(_command(node, "state", "oci").stdout)
    assert (state["status"], state["bundle"], state["pid"]) == ("created", bundle, int(pid_file.read_text()))
    assert _command(node, "start", "oci").returncode == 0
    result = _command(node, "exec", "-u", "web", "oci", "sh", "-c", "id -u; exit 3")
    assert (result.returncode, result.stdout) == (3, "1000\n")
    assert _command(node, "delete", "oci").returncode == 1
    assert _command(node, "kill", "oci", "KILL").returncode == 0
    wait_for(lambda: json.loads(_command(node, "state", "oci").stdout)["status"] == "stopped", "end")
    assert _command(node, "delete", "oci").returncode == 0
    gone = _command(node, "state", "oci")
    assert gone.returncode == 1
    assert "no container 'oci'" in gone.stderr


def test_error_messages(node: RuntimeNode, tmp_path: Path) -> None:
    """A missing bundle, an unsupported key and a stopped runtime each produce a clear one-line error."""
    missing = _command(node, "run", "-b", str(tmp_path / "none"), "x")
    assert missing.returncode == 1
    assert "config.json" in missing.stderr
    config = default_config(args=["true"])
    config["linux"]["seccomp"] = {"defaultAction": "SCMP_ACT_ALLOW", "listenerPath": "/x"}
    refused = _command(node, "run", "-b", _bundle(node, tmp_path / "b", config), "x")
    assert "linux.seccomp.listenerPath: is not supported by this runtime" in refused.stderr
    assert refused.stderr.count("\n") == 1
    unknown = _bundle(node, tmp_path / "c", default_config(args=["nope"]))
    assert _command(node, "run", "-b", unknown, "x").returncode == 127
    nobody = subprocess.run(
        [ORCH_RUNTIME, "--root", str(tmp_path), "version"],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert nobody.returncode == 1
    assert "orch-runtime keeper" in nobody.stderr
