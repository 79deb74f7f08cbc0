"""Compares the duration of each OCI runtime command with runc and crun.

    .venv/bin/python tests/bench/oci_commands.py [--rounds 20] [--pause-ms 60] [--python /usr/bin/python3]

The runtimes run in random order on the same bundle: a plain directory with the configuration that `spec` generates.
`--python` selects the interpreter for orch-runtime. A distribution's Python starts twice as fast as a development
build.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.container_start import PAYLOAD, _without_cgroup2
from orch_runtime.config import default_config

COMMANDS = ("run", "create", "start", "state", "exec", "kill", "delete")
_REPOSITORY = Path(__file__).resolve().parents[2]


def launcher(python: str, directory: Path) -> str:
    """Installs orch-runtime for an interpreter and returns its path."""
    version = subprocess.run(
        [python, "-c", "import sys; print(sys.version_info[1])"], capture_output=True, text=True, check=True
    ).stdout.strip()
    packages = directory / f"lib/python3.{version}/site-packages"
    packages.mkdir(parents=True)
    (packages / "_orch.pth").write_text(str(_REPOSITORY / "agent"))
    (directory / "bin").mkdir()
    (directory / "bin/python").symlink_to(shutil.which(python) or python)
    return shutil.copy(_REPOSITORY / "agent/orch-runtime", directory / "bin")


class Runtime:
    """An OCI runtime with its own state directory."""

    def __init__(self, path: str, name: str, directory: Path) -> None:
        self.name = name
        self.times: dict[str, list[float]] = {command: [] for command in COMMANDS}
        self._words = [path, "--root", str(directory / f"{name}-root")]
        self._bundle = directory / f"{name}-bundle"
        self._bundle.mkdir()
        self._directory = directory
        self._count = 0

    def _call(self, command: str, *args: str) -> None:
        started = time.perf_counter()
        subprocess.run(
            [*self._words, command, *args], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True
        )  # fmt: skip
        self.times[command].append((time.perf_counter() - started) * 1000)

    def _write(self, *args: str) -> str:
        self._count += 1
        name = f"orch-bench-{self.name}-{self._count}"
        config = default_config(args=list(args), hostname="box")
        config["ociVersion"] = "1.0.2"  # older peers reject newer versions
        config["root"]["path"] = str(self._directory / "rootfs")
        config["linux"]["cgroupsPath"] = f"/orch-bench/{name}"
        (self._bundle / "config.json").write_text(json.dumps(config))
        return name

    def round(self, pause_s: float) -> None:
        """Times `run` on one container and each lifecycle command on another."""
        time.sleep(pause_s)
        self._call("run", "--bundle", str(self._bundle), self._write("/payload"))
        name = self._write("/payload", "stay")
        time.sleep(pause_s)
        self._call("create", "--bundle", str(self._bundle), name)
        try:
            self._call("start", name)
            self._call("state", name)
            self._call("exec", name, "/payload")
            self._call("kill", name, "KILL")
        finally:
            time.sleep(0.05)  # let it exit, so that `delete` does not have to wait
            self._call("delete", name)


def _table(runtimes: list[Runtime]) -> None:
    print(f"{'ms, p50 (min)':<16}" + "".join(f"{runtime.name:>20}" for runtime in runtimes) + "   orch to others")
    for command in COMMANDS:
        medians = [statistics.median(runtime.times[command]) for runtime in runtimes]
        row = "".join(
            f"{f'{median:.1f} ({min(runtime.times[command]):.1f})':>20}"
            for median, runtime in zip(medians, runtimes, strict=True)
        )
        ratios = "  ".join(f"{medians[0] / median:.2f}" for median in medians[1:])
        print(f"{command:<16}{row}   {ratios}")


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--pause-ms", type=float, default=60)
    parser.add_argument("--python", default=sys.executable)
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("needs root")
    _without_cgroup2()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="orch-bench-")))
        for name in ("proc", "sys", "dev", "etc"):
            (directory / "rootfs" / name).mkdir(parents=True)
        (directory / "payload.c").write_text(PAYLOAD)
        subprocess.run(
            ["gcc", "-O2", "-static", "-o", directory / "rootfs/payload", directory / "payload.c"], check=True
        )  # fmt: skip
        runtimes = [Runtime(launcher(arguments.python, directory / "orch"), "orch-runtime", directory)]
        runtimes += [Runtime(path, name, directory) for name in ("runc", "crun") if (path := shutil.which(name))]
        for _ in range(arguments.rounds):
            for runtime in random.sample(runtimes, len(runtimes)):
                runtime.round(arguments.pause_ms / 1000)
        _table(runtimes)
        for group in Path("/sys/fs/cgroup").glob("*/orch-bench"):
            with contextlib.suppress(OSError):
                group.rmdir()


if __name__ == "__main__":
    main()
