"""The reader's machine: private namespaces with a playground, and a shell that follows a page."""

import contextlib
import itertools
import os
import select
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from support.cluster.playground_driver import wait_for
from support.docker.clients import CACHE
from support.docs.pages import Page, Step
from support.docs.stand_ins import archive_for
from support.paths import ROOT

OFFICIAL_IMAGES = CACHE / "official-images"
COMMAND_TIMEOUT_S = 150
EVENTUALLY_S = 60
_FUNCTIONS = Path(__file__).with_name("functions.sh")
_NUMBERS = itertools.count()


@dataclass(frozen=True)
class Machine:
    """Network and mount namespaces, in which a playground can have the addresses that the guides show."""

    #: The name of the playground.
    name: str
    #: The process that holds the namespaces.
    pid: int
    busybox: Path

    def follow(self, page: Page, home: Path) -> None:
        """Runs the steps of a page in a new shell and a new home directory, and checks their outcomes."""
        with self.shell(home) as shell:
            text = "".join(path.read_text() for path in (page.path, *page.path.parent.glob("stack.yml")))
            (home / ".images.tar").write_bytes(archive_for(text, self.busybox))
            if page.playground != "none" and "--no-cluster" not in page.playground:
                shell.check(Step(0, "load_stand_ins"), page.path)
            for step in page.steps:
                shell.check(step, page.path)

    @contextlib.contextmanager
    def shell(self, home: Path) -> Iterator[Shell]:
        """Opens a shell in a directory that looks like a checkout. Its background jobs end with the block."""
        checkout = home / "orch"
        for directory in ("compose-examples", "deploy"):
            shutil.copytree(ROOT / directory, checkout / directory, dirs_exist_ok=True)
        (checkout / "deploy" / "prepare-host.sh").write_text("#!/bin/sh\n")  # it needs the internet
        with contextlib.suppress(FileExistsError):
            (checkout / ".venv").symlink_to(sys.prefix)
            (checkout / "common").symlink_to(ROOT / "common")  # the scripts run its host check
        path = [str(Path(sys.executable).parent), str(CACHE / "docker-29" / "bin"), os.environ["PATH"]]
        environment = {
            "HOME": str(home),
            "PATH": os.pathsep.join(path),
            "LANG": "C.UTF-8",
            "USER": "root",
            "REPOSITORY": str(ROOT),
            "BUSYBOX": str(self.busybox),
            "CLIENTS": str(CACHE),
            "OFFICIAL_IMAGES": str(OFFICIAL_IMAGES),
            "ORCH_PLAYGROUND": self.name,
            "ORCH_MONITOR": os.environ["ORCH_MONITOR"],
            "ORCH_ACME_DIRECTORY": os.environ["ORCH_ACME_DIRECTORY"],
            "ORCH_REGISTRIES_FILE": "/run/registries.yml",
            "DOCKER_HOST": "unix:///run/orch/docker.sock",
        }
        with subprocess.Popen(
            ["nsenter", f"--target={self.pid}", "--net", "--mount", f"--wd={checkout}", "bash"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment,
            start_new_session=True,
        ) as process:
            try:
                shell = Shell(process, home, self.name)
                shell.check(Step(0, f". {shlex.quote(str(_FUNCTIONS))}"), Path(__file__))
                yield shell
            finally:
                os.killpg(process.pid, signal.SIGKILL)


@contextlib.contextmanager
def running_machine(playground: str, home: Path, busybox: Path) -> Iterator[Machine]:
    """Provides a machine with a playground that has the given options, and removes both after the block."""
    name = f"doctest-{os.getpid()}-{next(_NUMBERS)}"
    command = [ROOT / "tests" / "isolated.sh", sys.executable, Path(__file__).with_name("holder.py"), name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "ready\n"
        machine = Machine(name, holder.pid, busybox)
        try:
            if playground != "none":
                with machine.shell(home) as shell:
                    shell.check(Step(0, f"orch playground up {playground}"), Path(__file__))
            yield machine
        finally:
            with machine.shell(home) as shell:
                shell.check(Step(0, "orch playground down"), Path(__file__))


class Shell:
    """One bash process, so that variables and the working directory carry over from step to step."""

    def __init__(self, process: subprocess.Popen[str], home: Path, playground: str) -> None:
        self._process = process
        self._files = home / ".steps"
        self._files.mkdir(exist_ok=True)
        self._playground = playground

    def check(self, step: Step, page: Path) -> None:
        """Runs a step and fails unless it has the promised outcome. Prints a transcript, which pytest shows."""
        script = self._files / str(next(_NUMBERS))
        log = script.with_suffix(".log")
        script.write_text(step.command.replace("/orch-playground/", f"/orch-{self._playground}/") + "\n")
        log.touch()
        line = f". {script} </dev/null >{log} 2>&1"
        problem = ""

        def attempt() -> bool:
            nonlocal problem
            status = step.status if step.keeps_running else self._run(line)
            output = log.read_text(errors="replace")
            missing = step.missing_from(output)
            problem = f"did not print {missing}" if missing else ""
            if status != step.status:
                problem = f"exited with {status} instead of {step.status}"
            if "Traceback (most recent call last)" in output:
                problem = "printed a traceback"
            return not problem

        print(f"$ {step.command}", flush=True)
        if step.keeps_running:
            self._run(f"{{ {line} & }}")
        try:
            if step.eventually or step.keeps_running:
                with contextlib.suppress(AssertionError):
                    wait_for(attempt, step.command, EVENTUALLY_S, pause_s=0.5)
            else:
                attempt()
        finally:
            print(log.read_text(errors="replace"), end="", flush=True)
        if problem:
            output = log.read_text(errors="replace")
            pytest.fail(f"{page}:{step.line}: `{step.command}` {problem}:\n{output}", pytrace=False)

    def _run(self, line: str) -> int:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(f"{line}; echo $?", file=self._process.stdin, flush=True)
        if not select.select([self._process.stdout], [], [], COMMAND_TIMEOUT_S)[0]:
            raise TimeoutError("the command did not return: if it is meant to, mark it with `keeps running`")
        return int(self._process.stdout.readline())
