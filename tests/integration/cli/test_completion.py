"""Shell completion in real shells. Bash and zsh are driven through a terminal, so that they split the line."""

import asyncio
import os
import pty
import select
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

import pytest

from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_proto.types_pb2 import (
    OBJECT_KIND_NODE,
    OBJECT_KIND_SERVICE,
    OBJECT_KIND_STACK,
    OBJECT_KIND_TASK,
    TASK_STATE_RUNNING,
)
from support.cli.fake_control import FakeControl, serving

pytestmark = pytest.mark.slow

SCRIPTS = Path(sys.executable).parent
HOSTILE = ("$(touch hacked)", "shop_`touch hacked`", "shop_*", "shop_x;touch hacked", "shop_y\nhacked", "-rf")
#: The shells that run on a terminal, without the machine's configuration.
COMMANDS = {"bash": ["bash", "--norc", "--noprofile"], "zsh": ["zsh", "-f"]}
#: Loads the completion, and makes Ctrl-T print the line being edited between < and >.
SETUP = {
    "bash": (
        # While a binding runs, the terminal must not edit the keys that the test sends next.
        "stty -icanon; source <(orch completion bash); "
        r"""bind -x '"\C-t": printf "\074%s\076\n" "$READLINE_LINE"' """
    ),
    "zsh": (
        "autoload compinit; compinit -Du; source <(orch completion zsh); bindkey -e; unsetopt auto_list; "
        r"""show() { printf "\074%s\076\n" "$BUFFER" }; zle -N show; bindkey '^T' show"""
    ),
}


@dataclass
class Shell:
    """A shell with orch's completion, in a directory with a stack file and a subdirectory."""

    name: str
    directory: Path
    environment: dict[str, str]
    terminal: int = -1

    def complete(self, line: str) -> str:
        """Returns the line after Tab. Nothing may be written to the terminal but the line itself."""
        if self.name == "fish":
            return self._complete_in_fish(line)
        os.write(self.terminal, f"{line}\t\x14\x15".encode())
        output = b""
        while b">\r\n" not in output:
            assert select.select([self.terminal], [], [], 60)[0], output
            output += os.read(self.terminal, 65536)
        for complaint in (b"orch:", b"not found", b"Traceback", b"_arguments"):
            assert complaint not in output, output
        return output.rpartition(b">\r\n")[0].rpartition(b"<")[2].decode().rstrip(" /")

    def _complete_in_fish(self, line: str) -> str:
        command = ["fish", "--no-config", "-c", "source ../orch.fish; complete -C $argv[1]", line]
        result = subprocess.run(command, cwd=self.directory, env=self.environment, capture_output=True, check=False)
        assert not result.stderr
        start, _, word = line.rpartition(" ")
        offers = [offer.partition("\t")[0] for offer in result.stdout.decode().splitlines()]
        columns = zip(*(each for each in offers if each.startswith(word)), strict=False)
        shared = "".join(column[0] for column in takewhile(lambda column: len(set(column)) == 1, columns))
        return f"{start} {shared or word}".rstrip(" /")


def populated() -> FakeControl:
    fake = FakeControl()
    for name in ("shop_web", *HOSTILE):
        service = Service(id=name)
        service.spec.annotations.name = name
        fake.put(OBJECT_KIND_SERVICE, service)
    fake.set_task(fake.services()[0], 1, TASK_STATE_RUNNING)
    fake.put(OBJECT_KIND_TASK, Task(id="run1", service_name="solo", spec={"standalone": {}}))
    fake.put(OBJECT_KIND_STACK, Stack(id="stack1", annotations={"name": "shop"}))
    fake.put(OBJECT_KIND_NODE, Node(id="node2", description={"hostname": "worker-1"}))
    return fake


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a manager that runs on another thread."""
    address: Future[str] = Future()
    finished: Future[None] = Future()

    async def serve() -> None:
        async with serving(tmp_path_factory.mktemp("manager"), populated()) as served:
            address.set_result(served)
            await asyncio.wrap_future(finished)

    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, serve())
        try:
            yield address.result(60)
        finally:
            finished.set_result(None)


@pytest.fixture(
    scope="module", params=["bash", *(pytest.param(name, marks=pytest.mark.long) for name in ("zsh", "fish"))]
)
def shell(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, host: str) -> Iterator[Shell]:
    name = request.param
    if shutil.which(name) is None:
        pytest.skip(f"{name} is missing")
    home = tmp_path_factory.mktemp(name)
    directory = home / "project"
    (directory / "app").mkdir(parents=True)
    (directory / "compose.yml").touch()
    (directory / "web:1.tar").touch()
    (home / "contexts").mkdir()
    (home / "contexts" / "production.json").touch()
    environment = {
        "PATH": f"{SCRIPTS}:{os.environ['PATH']}",
        "HOME": str(home),
        "TERM": "dumb",
        "ORCH_CONFIG": str(home),
        "ORCH_HOST": host,
    }
    if name == "fish":
        (home / "orch.fish").write_bytes(subprocess.check_output([SCRIPTS / "orch", "completion", "fish"]))
        yield Shell(name, directory, environment)
        return
    terminal, other = pty.openpty()
    with subprocess.Popen(
        ["setsid", "--ctty", *COMMANDS[name]], stdin=other, stdout=other, stderr=other, cwd=directory, env=environment
    ) as process:
        try:
            os.write(terminal, f"{SETUP[name]}; echo ready$((1+1))\n".encode())
            output = b""
            # Keys that arrive before the next prompt would go to the terminal's own line editing.
            while not output.partition(b"ready2")[2].rstrip(b"\x1b[?2004h").endswith((b"$ ", b"# ", b"% ")):
                assert select.select([terminal], [], [], 60)[0], output
                output += os.read(terminal, 65536)
            yield Shell(name, directory, environment, terminal)
        finally:
            process.kill()
            os.close(terminal)
            os.close(other)


def check(shell: Shell, *cases: str) -> None:
    """Checks lines in which the part that Tab must add follows a ``|``."""
    completed = [shell.complete(case.partition("|")[0]) for case in cases]
    assert completed == [case.replace("|", "").rstrip() for case in cases]


def test_commands_and_flags(shell: Shell) -> None:
    """Groups, commands, aliases, shortcuts, flags and choices complete, and hidden commands do not."""
    check(
        shell,
        "orch ser|vice",
        "orch service sc|ale",
        "orch swa|rm",
        "orch swarm join-|token",
        "orch depl|oy",
        "orch logs --fol|low",
        "orch --sta|le",
        "orch --host unix:///a/b.sock --stale playground par|tition",
        "orch playground kill --part kee|per",
        "orch node update --availability=dr|ain",
        "orch cluster token wo|rker",
        "orch service create --mount type=tmpfs,dst=/a --replicas-m|ax-per-node",
        "orch run --add-host |",
        "orch completion na|",
    )


def test_files(shell: Shell) -> None:
    """Files complete where a command takes one, and nowhere else."""
    check(shell, "orch deploy com|pose.yml", "orch plan -c com|pose.yml", "orch build a|pp", "orch service rm com|")


def test_files_after_a_colon_or_a_redirection(shell: Shell) -> None:
    """Bash starts a new word after a colon, and leaves redirections to the completion function."""
    check(shell, "orch service ls > com|pose.yml")
    if shell.name != "fish":  # its own file completion starts anew after a colon
        check(shell, "orch image load -i web:|1.tar", "orch image load --input=web:1|.tar")


def test_names(shell: Shell) -> None:
    """Names of services, tasks, containers, stacks, nodes and contexts complete after any form of option."""
    check(
        shell,
        "orch service rm one two sh|op_web",
        "orch exec -it --user=1:1 sh|op_web",
        "orch kill sh|op_web.1",
        "orch stop |solo",
        "orch stack ps --filter name=web sh|op",
        "orch logs --stack=sh|op",
        "orch node drain wo|rker-1",
        "orch run --node wo|rker-1",
        "orch context use pro|duction",
        "orch -H pro|duction",
    )


def test_host_on_the_line_wins(shell: Shell, host: str) -> None:
    """Names come from the cluster that --host selects, and one that is down offers nothing."""
    check(
        shell,
        "orch --host=unix:///nowhere/manager.sock service ps sh|",
        "orch -H unix:///nowhere/manager.sock service ps sh|",
        f"orch -H unix:///nowhere/manager.sock --host '{host}' service ps sh|op_web",
    )


def test_hostile_names_are_not_offered(shell: Shell) -> None:
    """A name with characters that a shell interprets is neither offered nor run."""
    check(shell, "orch service inspect |shop_web")
    assert not list(shell.directory.glob("hacked*"))


def test_a_silent_manager_ends_the_lookup(tmp_path: Path) -> None:
    """The lookup gives up without output if a manager accepts the connection and never answers."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "manager.sock"))
        listener.listen()
        command = [SCRIPTS / "orch", "completion", "names", "service", "orch", "-H", f"unix://{tmp_path}/manager.sock"]
        result = subprocess.run(command, capture_output=True, timeout=60, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (1, b"", b"")
