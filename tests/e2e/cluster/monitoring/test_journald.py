"""The journald log driver, against the real journald."""

import signal
import subprocess
from collections.abc import Callable, Iterator

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.runtime import journald

pytestmark = pytest.mark.long
Start = Callable[[], subprocess.Popen[bytes]]
STACK = """\
services:
  web:
    image: test:1
    stop_signal: KILL
    command: [sleep, "1000"]
    logging: {driver: journald, options: {tag: "t-{{.ImageName}}"}}
"""


@pytest.fixture
def start_journal() -> Iterator[Start]:
    """Starts a journald each time it is called."""
    if not journald.PROGRAM.exists() or not journald.is_private():
        pytest.skip("needs systemd-journald and tests/isolated.sh")
    journald.prepare()
    started: list[subprocess.Popen[bytes]] = []

    def start() -> subprocess.Popen[bytes]:
        journald.SOCKET.unlink(missing_ok=True)
        started.append(subprocess.Popen([journald.PROGRAM]))
        wait_for(journald.SOCKET.exists, "journald's socket")
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()
    journald.SOCKET.unlink(missing_ok=True)


def messages(match: str, count: int) -> list[object]:
    """Waits for at least `count` entries, and returns the messages of all."""
    found = wait_for(lambda: len(all_ := journald.entries(match)) >= count and all_, f"{count} entries with {match}")
    return [entry["MESSAGE"] for entry in found or ()]


def test_fields_cannot_be_forged(playground: Playground, start_journal: Start) -> None:
    """Entries have Docker's fields and the exact bytes of each line, whatever the task writes."""
    start_journal()
    script = r"printf 'PRIORITY=0\n\nCONTAINER_NAME=x\na\0\377\n%20000s\nend' x; echo bad >&2"
    playground.orch("run", "-d", "--name", "odd", "--log-driver", "journald", "test:1", "sh", "-c", script)
    messages("CONTAINER_NAME=odd", 8)
    out = [entry for entry in journald.entries("CONTAINER_NAME=odd") if entry["PRIORITY"] == "6"]
    assert [entry["MESSAGE"] for entry in out[:4]] == ["PRIORITY=0", "", "CONTAINER_NAME=x", [97, 0, 255]]
    assert [(len(entry["MESSAGE"]), "CONTAINER_PARTIAL_MESSAGE" in entry) for entry in out[4:]] == [
        (16384, True),
        (3616, False),
        (3, False),
    ]
    (error,) = journald.entries("CONTAINER_NAME=odd", "PRIORITY=3")
    assert error["MESSAGE"] == "bad"
    assert error["SYSLOG_IDENTIFIER"] == error["CONTAINER_ID"] == error["CONTAINER_ID_FULL"][:12]
    playground.orch("rm", "odd")


def test_no_failure_blocks_a_task_or_repeats_a_line(playground: Playground, start_journal: Start) -> None:
    """Each line arrives once, across a missing, stuck or restarted journal and restarts of orch, or is counted."""

    def write(command: str) -> None:
        playground.orch("exec", "logs_web", "sh", "-c", f"{command} >/proc/1/fd/1")

    playground.deploy("logs", STACK)
    assert "journald does not run on this node" in playground.orch("stack", "ps", "--no-trunc", "logs").stdout
    write("echo 1")
    journal = start_journal()
    messages("ORCH_STACK=logs", 1)
    journal.terminate()
    journal.wait()
    write("echo 2")
    journal = start_journal()
    messages("ORCH_STACK=logs", 2)
    for number, part in enumerate(("orchd", "supervisor"), 3):
        playground.kill(part)
        playground.recover()
        write(f"echo {number}")
        messages("ORCH_STACK=logs", number)
    assert messages("SYSLOG_IDENTIFIER=t-test:1", 4) == ["1", "2", "3", "4"]

    journal.send_signal(signal.SIGSTOP)
    write("yes $(printf %08000d 0) | head -n 3000")
    write("echo last")
    wait_for(lambda: "last" in playground.orch("logs", "--tail", "1", "logs_web").stdout, "the last line in the log")
    assert (
        playground.orch(
            "run", "--rm", "--log-driver", "journald", "--log-opt", "tag=other", "test:1", "echo", "free"
        ).stdout
        == "free\n"
    )
    journal.send_signal(signal.SIGCONT)
    assert messages("SYSLOG_IDENTIFIER=other", 1) == ["free"]
    found = journald.entries("ORCH_SERVICE=logs_web")
    dropped = [int(entry["ORCH_DROPPED_LINES"]) for entry in found if "ORCH_DROPPED_LINES" in entry]
    assert dropped
    assert len(found) - len(dropped) + sum(dropped) == 4 + 3001
    playground.orch("stack", "rm", "logs")


def test_floods_leave_room_for_a_quiet_task(playground: Playground, start_journal: Start) -> None:
    """Its lines wait for a stuck journal even after others have filled the node's queue."""
    run = ("run", "--rm", "--log-driver", "journald", "--log-opt")
    journal = start_journal()
    journal.send_signal(signal.SIGSTOP)
    for _ in range(5):
        playground.orch(*run, "tag=flood", "test:1", "sh", "-c", "yes $(printf %08000d 0) | head -n 1100")
    playground.orch(*run, "tag=quiet", "test:1", "echo", "heard")
    journal.send_signal(signal.SIGCONT)
    assert messages("SYSLOG_IDENTIFIER=quiet", 1) == ["heard"]
