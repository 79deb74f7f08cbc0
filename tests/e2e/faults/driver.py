"""Runs the ``orch`` command against a playground."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from e2e.faults.report import Report

MANAGERS = ("node-1", "node-2", "node-3")
NODES = (*MANAGERS, "node-4")
MEMBERS = ("etcd1", "etcd2", "etcd3")


class CommandError(Exception):
    """A command failed or timed out. It may have taken effect."""


class Driver:
    """A playground with a name that is unique to this run."""

    def __init__(self, report: Report, patience_s: float, datastore: str) -> None:
        self.datastore = datastore
        #: The members of etcd, if the cluster uses it.
        self.members = MEMBERS if datastore == "etcd" else ()
        self.report = report
        self.patience_s = patience_s
        self.name = f"ft{os.getpid()}x"
        self.state = Path(f"/var/lib/orch-{self.name}")
        self.runtime = Path(f"/run/orch-{self.name}")
        self.clocks = report.directory / "clocks"

    def _run(self, arguments: tuple[str, ...], environment: dict[str, str], stdin: str, timeout_s: float) -> str:
        label = f"orch {' '.join(arguments)}"
        try:
            result = subprocess.run(
                [Path(sys.executable).with_name("orch"), *arguments],
                input=stdin,
                env=os.environ | environment,
                capture_output=True,
                text=True,
                timeout=timeout_s,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise CommandError(self.report.append("commands.log", f"{label}: timed out")) from error
        line = self.report.append("commands.log", f"{label}: exit {result.returncode} {result.stderr.strip()}")
        if result.returncode:
            raise CommandError(line)
        return result.stdout

    def orch(self, *arguments: str, via: str = MANAGERS[0], stdin: str = "", timeout_s: float = 30) -> str:
        return self._run(("-H", f"unix://{self.runtime}/{via}/manager.sock", *arguments), {}, stdin, timeout_s)

    def rows(self, *arguments: str, via: str = MANAGERS[0]) -> list[dict[str, str]]:
        return [json.loads(line) for line in self.orch(*arguments, "--format", "json", via=via).splitlines()]

    def playground(self, verb: str, *arguments: str) -> str:
        environment = {"LD_PRELOAD": str(self.clocks / "clock.so"), "FAULT_CLOCKS": str(self.clocks)}
        return self._run(("playground", verb, "--name", self.name, *arguments), environment, "", 180)

    def eventually(self, kind: str, find_problems: Callable[[], object]) -> None:
        """Polls until no problem is found. Reports a violation if problems or errors persist past the timeout."""
        deadline_s = time.monotonic() + self.patience_s
        while True:
            is_last = time.monotonic() > deadline_s
            try:
                problems = find_problems()
            except CommandError as error:
                problems = str(error)
            if not problems:
                return
            if is_last:
                self.report.violation(kind, problems)
                return
            time.sleep(2)

    def retry(self, *arguments: str, stdin: str = "") -> None:
        """Repeats an idempotent command until it succeeds."""

        def attempt() -> None:
            self.orch(*arguments, stdin=stdin)

        self.eventually("unavailable", attempt)

    def save_diagnostics(self, name: str) -> None:
        """Saves the cluster's own view and the ends of the nodes' logs."""
        directory = self.report.directory / name
        directory.mkdir(exist_ok=True)
        for node in (*NODES, *self.members):
            for log in (*self.state.glob(f"{node}/*.log"), *self.runtime.glob(f"{node}/*/*.log")):
                with suppress(OSError):
                    (directory / f"{node}-{log.name}").write_bytes(log.read_bytes()[-2_000_000:])
        for command in (("node", "ls"), ("service", "ls"), ("ps", "-a", "--no-trunc")):
            with suppress(CommandError):
                (directory / f"{command[0]}.txt").write_text(self.orch(*command, timeout_s=10))
