"""Tables, templates, durations, sizes and progress."""

import argparse
import io
from contextlib import closing
from dataclasses import replace
from operator import itemgetter

import pytest

from orch import BuildEvent, BuildEventKind
from orch._convergence.progress import ServiceConvergence, ServiceProgress
from orch_cli.errors import UsageError
from orch_cli.options.values import parse_variables
from orch_cli.output.builds import BriefBuildLog
from orch_cli.output.convergence import JsonProgress, PlainProgress, TerminalProgress
from orch_cli.output.images import image_rows
from orch_cli.output.listing import Column, Listing, print_listing
from orch_cli.output.objects import print_values
from orch_cli.output.services import replicas_text
from orch_cli.output.tasks import format_ports, task_rows
from orch_cli.output.units import format_ago, format_size
from orch_docker.service_to_docker import service_document
from orch_proto.control_pb2 import TaskCounts
from orch_proto.node_pb2 import ImageSummary
from orch_proto.objects_pb2 import Node, NodeState, Service, Task
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PUBLISH_MODE_INGRESS, PortConfig, TaskState, UpdateState
from orch_support.text import format_duration, natural_key
from support.cluster.playground_driver import wait_for
from support.rollouts import set_update_state

NAME, SIZE, ID = (Column(field, field.upper(), itemgetter(field)) for field in ("Name", "Size", "ID"))
LISTING = Listing(columns=(NAME, SIZE), quiet="ID", extra=(ID,))
ROWS = [{"ID": "1", "Name": "a", "Size": "10MB"}, {"ID": "2", "Name": "long", "Size": "1MB"}]


def shown(style: str, *, quiet: bool = False) -> str:
    stream = io.StringIO()
    print_listing(LISTING, ROWS, argparse.Namespace(format=style, quiet=quiet), stream)
    return stream.getvalue()


def test_list_formats_match_docker() -> None:
    """A list can be printed as a table, JSON lines, a template, a templated table or IDs."""
    assert shown("table") == "NAME   SIZE\na      10MB\nlong   1MB\n"
    assert shown("table", quiet=True) == "1\n2\n"
    assert shown("json") == '{"ID": "1", "Name": "a", "Size": "10MB"}\n{"ID": "2", "Name": "long", "Size": "1MB"}\n'
    assert shown(r"{{.Name}}\t{{ .ID }}") == "a\t1\nlong\t2\n"
    assert shown(r"table {{.ID}}\t{{.Name}}") == "ID   NAME\n1    a\n2    long\n"
    assert shown("{{json .}}").startswith('{"ID":"1"')


@pytest.mark.parametrize("style", ["{{.Nam}}", "{{range .}}", "{{.Name", "{{shout .Name}}", "table {{.X}}"])
def test_unsupported_templates_are_rejected(style: str) -> None:
    """An unsupported template gives an error that says what is supported."""
    with pytest.raises(UsageError):
        shown(style)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-5, "Less than a second"),
        (0.4, "Less than a second"),
        (1, "1 second"),
        (59, "59 seconds"),
        (60, "About a minute"),
        (200, "3 minutes"),
        (3600, "About an hour"),
        (7300, "2 hours"),
        (3 * 86400, "3 days"),
        (20 * 86400, "2 weeks"),
        (90 * 86400, "3 months"),
        (800 * 86400, "2 years"),
    ],
)
def test_durations_are_in_words(seconds: float, text: str) -> None:
    """Durations are formatted as in Docker."""
    assert format_duration(seconds) == text
    assert format_ago(1_000_000, 1_000_000 + int(seconds * 1000)) == f"{text} ago"


def test_sizes_and_order() -> None:
    """Sizes have three significant digits, and names sort naturally."""
    assert [format_size(size) for size in (0, 999, 1_982_737, 2_500_000_000)] == ["0B", "999B", "1.98MB", "2.5GB"]
    assert format_size(999_600) == "1MB"
    assert sorted(["a10", "a2", "b"], key=natural_key) == ["a2", "a10", "b"]


def test_neighbouring_ports_are_joined() -> None:
    """Consecutive ports are shown as a range."""

    def port(published: int, target: int) -> PortConfig:
        return PortConfig(
            protocol=PORT_PROTOCOL_TCP, published_port=published, target_port=target, mode=PUBLISH_MODE_INGRESS
        )

    assert format_ports([port(81, 81), port(80, 80), port(8080, 90)]) == "*:80-81->80-81/tcp, *:8080->90/tcp"


def test_newest_task_is_listed_first() -> None:
    """Tasks are grouped by slot, newest first, with older ones marked. Long errors are truncated."""
    tasks = []
    for created, state in ((1, TaskState.TASK_STATE_FAILED), (2, TaskState.TASK_STATE_RUNNING)):
        task = Task(id=f"{created}" * 25, service_name="web", slot=1, desired_state=TaskState.TASK_STATE_RUNNING)
        task.meta.created_at_unix_ms = created
        task.status.state = state
        task.status.timestamp_unix_ms = 1000
        task.status.error = "x" * 100 if state == TaskState.TASK_STATE_FAILED else ""
        tasks.append(task)
    rows = task_rows(tasks, {}, now_ms=121_000)
    assert [row["Name"] for row in rows] == ["web.1", " \\_ web.1"]
    assert rows[0]["CurrentState"] == "Running 2 minutes ago"
    assert (len(rows[0]["ID"]), len(rows[1]["Error"])) == (12, 62)
    assert len(task_rows(tasks, {}, no_trunc=True)[1]["Error"]) == 102


def test_replacement_shows_previous_failure() -> None:
    """A replacement task shows its predecessor's failure until it is running."""
    failed = Task(id="f", service_name="web", service_id="s", slot=1, desired_state=TaskState.TASK_STATE_SHUTDOWN)
    failed.status.state, failed.status.error = TaskState.TASK_STATE_FAILED, "exit status 3"
    again = Task(id="a", service_name="web", service_id="s", slot=1, restart_count=4)
    again.status.state = TaskState.TASK_STATE_READY
    assert task_rows([again], {}, earlier=[failed, again])[0]["Error"] == '"exit status 3 (4 times in a row)"'
    again.status.state = TaskState.TASK_STATE_RUNNING
    assert task_rows([again], {}, earlier=[failed, again])[0]["Error"] == ""


def test_task_on_down_node_is_disconnected() -> None:
    """A task on a down node shows when contact was lost, its last known state and the remaining grace period."""
    node = Node(id="n2")
    node.description.hostname = "two"
    node.status.state = NodeState.NODE_STATE_DOWN
    node.status.since_unix_ms = 100_000
    task = Task(id="t", service_name="web", slot=1, node_id="n2", desired_state=TaskState.TASK_STATE_RUNNING)
    task.status.state = TaskState.TASK_STATE_RUNNING
    task.status.timestamp_unix_ms = 1000
    task.spec.disconnect_grace_ms = 60_000
    row = task_rows([task], {"n2": node}, now_ms=120_000)[0]
    assert row["CurrentState"] == "Disconnected 20 seconds ago"
    assert row["Error"] == '"node down, last seen running; waiting up to 40 seconds"'
    task.desired_state = TaskState.TASK_STATE_SHUTDOWN
    row = task_rows([task], {"n2": node}, now_ms=120_000)[0]
    assert row["Error"] == '"node down, last seen running"'
    node.status.state = NodeState.NODE_STATE_READY
    assert task_rows([task], {"n2": node}, now_ms=120_000)[0]["CurrentState"].startswith("Running")


STEPS = [
    [ServiceProgress("shop_web", 2, 0, 0, ServiceConvergence.WORKING, "web.1: preparing")],
    [ServiceProgress("shop_web", 2, 0, 0, ServiceConvergence.WORKING, "web.1: preparing")],
    [ServiceProgress("shop_web", 2, 2, 0, ServiceConvergence.CONVERGED)],
]


def test_plain_progress_has_a_line_per_change() -> None:
    """Without a terminal, an unchanged state prints nothing."""
    stream = io.StringIO()
    plain = PlainProgress("shop", stream)
    for now_s in range(30):
        plain.update(STEPS[0], now_s)
    plain.update(STEPS[2], 30)
    lines = stream.getvalue().splitlines()
    assert [line[9:].partition(" (")[0] for line in lines] == ["web 0/2 running, web.1: preparing", "web 2/2 running"]


def test_plain_progress_omits_states_that_do_not_last() -> None:
    """An ordinary start takes no line, a long wait is repeated once a minute, and a failure appears at once."""
    stream, working = io.StringIO(), ServiceConvergence.WORKING
    plain = PlainProgress("shop", stream)
    plain.update([ServiceProgress("shop_unchanged", 1, 1, 0, ServiceConvergence.CONVERGED)], 0)
    for tick, state in enumerate(("new", "pending", "assigned", "preparing", "starting", "checking")):
        plain.update([ServiceProgress("shop_web", 9, tick, 0, working, state)], tick / 2)
    plain.update([ServiceProgress("shop_web", 9, 9, 0, working, "checking")], 3)
    assert not stream.getvalue()
    for now_s in range(3, 100):
        plain.update([ServiceProgress("shop_db", 2, 2, 0, ServiceConvergence.WAITING, "waits", outdated=2)], now_s)
    assert stream.getvalue().count("db 2/2 running (0 up to date), waits") == 2
    plain.update([ServiceProgress("shop_db", 2, 1, 0, working, "db.1 failed", "task")], 64)
    assert "db.1 failed" in stream.getvalue()


def test_plain_progress_leaves_errors_to_the_end_of_the_command() -> None:
    """Three replicas that fail in the same way take one line. The command's final message has their error."""
    stream = io.StringIO()
    plain = PlainProgress("shop", stream)
    for slot in (1, 2, 3):
        reason = f"web.{slot} failed: exit 3"
        service = ServiceProgress("shop_web", 3, 0, 0, ServiceConvergence.WORKING, reason, f"t{slot}", error="exit 3")
        plain.update([replace(service, failing_task_name=f"web.{slot}")], slot)
    plain.update([replace(service, status=ServiceConvergence.FAILED)], 4)
    lines = [line[9:].partition(" (")[0] for line in stream.getvalue().splitlines()]
    assert lines == ["web 0/3 running, web.1 failed", "web 0/3 running, failed"]


def logged(*states: ServiceProgress) -> list[str]:
    """Returns the lines of a deploy's plain progress, without times, if each state lasts for 15 seconds."""
    stream = io.StringIO()
    plain = PlainProgress("shop", stream)
    plain.update([], 0)
    for index, state in enumerate(states):
        for second in range(15):
            plain.update([state], 15 * index + second)
    return [line[9:].rpartition(" (")[0] for line in stream.getvalue().splitlines()]


def test_plain_progress_mentions_a_rollback_once() -> None:
    """The command's final message has the reason and the result."""
    back = ServiceProgress("shop_web", 2, 2, 0, ServiceConvergence.ROLLING_BACK, "rolled back: 5 requests failed")
    done = replace(back, status=ServiceConvergence.ROLLED_BACK)
    assert logged(back, replace(back, running=4), done) == ["web 2/2 running, rolling back"]


def test_plain_progress_has_only_the_result_of_a_migration() -> None:
    """A migration that a rollback does not run again gets a line only if the rollback had to wait for it."""
    working, converged = ServiceConvergence.WORKING, ServiceConvergence.CONVERGED
    finished = ServiceProgress("shop_migrate", 1, 0, 0, working, slots={"completed": 1})
    assert logged(finished, replace(finished, status=converged)) == ["migrate 1/1 completed"]
    skipped = ServiceProgress("shop_migrate", 0, 0, 0, converged, is_skipped=True)
    assert not logged(skipped)
    waiting = ServiceProgress("shop_migrate", 0, 1, 0, ServiceConvergence.WAITING, "waits")
    assert logged(waiting, skipped)[1:] == ["migrate completed earlier"]


@pytest.mark.parametrize("display", [PlainProgress, JsonProgress])
def test_nothing_is_printed_again_after_a_reconnection(display: type[PlainProgress | JsonProgress]) -> None:
    """The notice is the only new line."""
    stream = io.StringIO()
    progress = display("", stream)
    progress.update(STEPS[2], 1)
    progress.notify("reconnected")
    progress.update(STEPS[2], 2)
    assert len(stream.getvalue().splitlines()) == 2


def test_json_progress_is_one_object_per_change() -> None:
    """JSON progress prints one object per line."""
    stream = io.StringIO()
    progress = JsonProgress("shop", stream)
    for step in STEPS:
        progress.update(step, 1.0)
    assert len(stream.getvalue().splitlines()) == 2


def test_terminal_progress_redraws_its_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each frame replaces the previous one and fits the terminal's width."""
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setenv("LINES", "10")
    stream = io.StringIO()
    progress = TerminalProgress("shop", stream)
    progress.update([ServiceProgress("shop_web", 2, 1, 0, ServiceConvergence.WORKING, "r" * 200)], 1.0)
    progress.update(STEPS[2], 2.0)
    assert "\x1b[1A" in stream.getvalue()
    assert all(
        len(line.replace("\x1b[2K", "")) <= 40 for line in stream.getvalue().split("\n") if "\x1b[1A" not in line
    )


def test_a_service_says_why_its_update_stands_still() -> None:
    """`service ls` shows a pause, and Docker's client gets the reason for a wait."""
    service = Service()
    service.spec.mode.replicated.replicas = 2
    set_update_state(service, UpdateState.UPDATE_STATE_PAUSED)
    assert replicas_text(service, TaskCounts()) == "0/2 (update paused)"
    service.rollout.wait.message = "waits for db to start"
    assert service_document(service, {})["UpdateStatus"]["Message"] == "waits for db to start"


def test_a_paused_update_is_not_repeated_at_each_crash() -> None:
    """Its tasks keep crashing while other services converge."""
    stream = io.StringIO()
    plain = PlainProgress("shop", stream)
    for crash in range(5):
        plain.update([ServiceProgress("shop_web", 2, 0, 0, ServiceConvergence.PAUSED, "paused", f"t{crash}")], crash)
    assert len(stream.getvalue().splitlines()) == 1


def test_pretty_lists_have_units(capsys: pytest.CaptureFixture[str]) -> None:
    """A list of times is not printed as milliseconds."""
    print_values([{"spans_unix_ms": ["60000"]}], pretty=True)
    assert capsys.readouterr().out.split() == ["spans:", "-", "1970-01-01T00:01:00Z"]


def test_pretty_resources_are_in_cpus_and_rounded(capsys: pytest.CaptureFixture[str]) -> None:
    """A size that someone chose stays as it was written."""
    resources = {"nano_cpus": "2000000000", "memory_bytes": str(24681188 * 1024), "shm_bytes": str(1500 << 20)}
    print_values([{**resources}], pretty=True)
    assert capsys.readouterr().out.split() == ["cpus:", "2", "memory:", "23.54GiB", "shm:", "1500M"]


def test_pretty_shows_the_text_of_a_config(capsys: pytest.CaptureFixture[str]) -> None:
    """Binary content stays in base64, and a label is never decoded."""
    print_values([{"data": "YQpiCg=="}, {"data": "/w==", "labels": {"data": "YQ=="}}], pretty=True)
    assert capsys.readouterr().out == "data:\n  a\n  b\n\ndata: /w==\nlabels:\n  data: YQ==\n"


def test_an_image_shows_the_digest_that_pulls_it() -> None:
    """The digest is the registry's, not the image's ID. A built image has none."""
    image = ImageSummary(id="sha256:1", references=["web:1", "web@sha256:2", "web@sha256:3", "local:1"])
    assert [row["Digest"] for row in image_rows(image, no_trunc=False)] == ["sha256:2", "<none>"]


def test_a_bare_variable_that_is_not_set_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """``orch exec -e NAME`` does not blank the container's own value."""
    monkeypatch.setenv("PRESENT", "1")
    monkeypatch.delenv("ABSENT", raising=False)
    assert parse_variables(["PRESENT", "ABSENT", "EMPTY="], "variable") == {"PRESENT": "1", "EMPTY": ""}


def test_a_brief_build_shows_only_the_output_of_a_failure(capsys: pytest.CaptureFixture[str]) -> None:
    """A step that has run gets one line, and a cached one none."""
    log = BriefBuildLog()
    for step, end in enumerate((BuildEventKind.CACHED, BuildEventKind.DONE, BuildEventKind.FAILED)):
        for kind, text in ((BuildEventKind.STARTED, "RUN"), (BuildEventKind.OUTPUT, "words"), (end, "exit 1")):
            log.show(BuildEvent(kind=kind, step=step, text=text))
    log.close()
    assert capsys.readouterr().err.splitlines() == ["#1 RUN (0.0s)", "#2 RUN", "#2 0.000 words", "#2 ERROR: exit 1"]


def test_a_brief_build_names_a_step_that_hangs(capsys: pytest.CaptureFixture[str]) -> None:
    """Otherwise the log of a pipeline that times out would not say where."""
    with closing(BriefBuildLog(interval_s=0.05)) as log:
        log.show(BuildEvent(kind=BuildEventKind.STARTED, step=1, text="RUN make"))
        wait_for(lambda: "#1 RUN make is still running" in capsys.readouterr().err, "the step to be named")


def test_a_list_says_why_a_rollback_waits_for_a_migration() -> None:
    """The restored migration does not run again, but the one that it replaces is still running."""
    service = Service(rollout={"is_skipped": True, "wait": {"message": "waits for the migration"}})
    assert replicas_text(service, TaskCounts(running=1)) == "1/0 (waits for the migration)"
