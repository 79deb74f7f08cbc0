"""When problems are announced and cleared, and what the messages say."""

from dataclasses import replace

import pytest

from orch_manager.notifications.audiences import decide_for_all
from orch_manager.notifications.decisions import Timers
from orch_manager.notifications.messages import without_output
from orch_model.backups.causes import Cause
from orch_model.backups.repositories import repository_of
from orch_model.status.problems import ClusterProblem, Severity, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import Cluster, Notification, NotificationRecord, Receiver, Service, Stack, Task
from orch_proto.types_pb2 import (
    FAILURE_REASON_HOOK,
    FAILURE_REASON_UNHEALTHY,
    MOUNT_TYPE_VOLUME,
    TASK_STATE_FAILED,
    TASK_STATE_RUNNING,
    TASK_STATE_STARTING,
    FailureReason,
)
from support.status.snapshots import healthy

NODE = ClusterProblem("node/2", Severity.CRITICAL, "node", "node-2", "is down", "no heartbeat", command="orch node ls")
OTHER = replace(NODE, key="node/3", name="node-3")
WEB = ClusterProblem("service/web", Severity.WARNING, "service", "web", "has 2 of 3 replicas", "exit code 1")
DB = ClusterProblem("service/db", Severity.CRITICAL, "service", "db", "waits", "its volume", caused_by=NODE.key)
DISK = ClusterProblem("node/2/space/state", Severity.WARNING, "node", "node-2", "is 97% full", "volume bank_data")
REQUESTS = ClusterProblem("service/web/requests", Severity.CRITICAL, "service", "web", "fails all requests", "500")


class Timeline:
    """Looks at the given problems every two seconds."""

    def __init__(self, *others: Receiver) -> None:
        self.receivers = [Receiver(id="all"), *others]
        self.cluster = Cluster(id="c1")
        self.record = NotificationRecord()
        self.timers: dict[str, Timers] = {}
        self.now_ms = 1_000_000
        self.sent: list[Notification] = []

    def lasts(self, seconds: int, *problems: ClusterProblem) -> list[str]:
        """Returns the titles of the messages of that time."""
        before = len(self.sent)
        for _ in range(seconds // 2):
            self.record, self.timers = decide_for_all(
                self.receivers, self.record, self.timers, problems, cluster=self.cluster, now_ms=self.now_ms
            )
            self.sent += self.record.outbox
            self.now_ms += 2000
        return [message.title.removeprefix("[orch c1] ") for message in self.sent[before:]]

    def types(self, receiver: str) -> list[str]:
        return [message.type for message in self.sent if receiver in message.receiver_ids]


def test_a_problem_is_announced_once_it_has_lasted_and_cleared_once_it_has_stayed_away() -> None:
    time = Timeline()
    assert time.lasts(40, NODE) == []
    assert time.lasts(2, NODE) == ["node-2 is down"]
    assert time.lasts(4000, NODE) + time.lasts(60) == []
    assert time.lasts(2) == ["resolved: node node-2"]
    assert time.lasts(4000) == []
    assert time.record == NotificationRecord()
    assert [message.type for message in time.sent] == ["failure", "success"]
    assert "Cause: no heartbeat\nCommand: orch node ls" in time.sent[0].body


def test_short_problems_and_short_recoveries_are_not_reported() -> None:
    time = Timeline()
    for _ in range(20):
        assert time.lasts(30, NODE) + time.lasts(10) == []
    for _ in range(20):
        time.lasts(50, NODE)
        time.lasts(50)
    assert len(time.sent) == 1


def test_slow_flapping_ends_in_silence_until_the_problem_stays_away() -> None:
    time = Timeline()
    for _ in range(12):
        time.lasts(120, DB, NODE)
        time.lasts(400)
    assert len(time.sent) == 5
    assert "keeps coming back" in time.sent[-1].body
    assert time.lasts(900) == ["resolved: node node-2"]


def test_problems_that_appear_together_share_a_message_and_so_does_their_end() -> None:
    time = Timeline()
    assert time.lasts(20, NODE) + time.lasts(200, NODE, OTHER) == ["node-2 is down (and 1 more)"]
    assert time.lasts(100, OTHER) + time.lasts(100) == ["resolved: node node-2 (and 1 more)"]


def test_a_consequence_follows_its_cause_and_gets_no_message_of_its_own() -> None:
    time, late = Timeline(), replace(WEB, caused_by=DB.key)
    assert time.lasts(38, NODE) + time.lasts(100, DB, NODE) == ["node-2 is down (and 1 more)"]
    assert time.lasts(1000, DB, NODE, late) + time.lasts(1000, DB, NODE) == []
    assert time.lasts(120, replace(DB, caused_by="")) == [], "it takes a while to start after the node's return"
    assert time.lasts(100) == ["resolved: node node-2 (and 1 more)"]
    assert "Resolved: service db (was: waits)" in time.sent[-1].body


def test_a_consequence_that_outlasts_its_cause_is_announced_separately() -> None:
    time = Timeline()
    time.lasts(100, NODE, DB)
    assert time.lasts(1000, replace(DB, caused_by="")) == ["resolved: node node-2", "db waits"]
    assert "Other problems remain" in time.sent[1].body
    assert time.lasts(100) == ["resolved: service db"]


def test_a_lasting_problem_does_not_hide_the_end_of_another() -> None:
    time = Timeline()
    time.lasts(100, NODE, WEB)
    assert time.lasts(1000, WEB) == ["resolved: node node-2"]


def test_a_problem_that_gets_worse_is_announced_again() -> None:
    time, worse = Timeline(), replace(WEB, severity=Severity.CRITICAL, summary="has 0 of 3 replicas")
    for _ in range(3):
        time.lasts(100, WEB)
        time.lasts(100, worse)
    assert [message.type for message in time.sent] == ["warning", "failure"]


def test_a_service_whose_cause_keeps_changing_is_announced_and_not_cleared() -> None:
    time, unhealthy = Timeline(), replace(WEB, key="service/web/health", summary="fails its health check")
    for seconds in (20, 20, 100, 100, 100):
        time.lasts(seconds, WEB)
        time.lasts(seconds, unhealthy)
    assert [message.type for message in time.sent] == ["warning", "warning"]
    assert time.lasts(100) == ["resolved: service web"]


@pytest.mark.parametrize(
    ("lasting", "passing"), [(DISK, NODE), (WEB, REQUESTS), (replace(WEB, key="service/web/certificate/a"), WEB)]
)
def test_a_lasting_warning_does_not_withhold_the_recovery_of_its_object(
    lasting: ClusterProblem, passing: ClusterProblem
) -> None:
    time = Timeline()
    time.lasts(100, lasting)
    time.lasts(100, passing, lasting)
    assert len(time.lasts(62, lasting)) == 1
    assert f"(was: {passing.summary})" in time.sent[-1].body


def test_a_service_that_runs_again_but_fails_its_requests_has_not_recovered() -> None:
    time = Timeline()
    time.lasts(100, WEB)
    assert time.lasts(40) + time.lasts(400, REQUESTS) == ["web fails all requests"]


@pytest.mark.parametrize(("cause", "alarms"), [(WEB, 1), (NODE, 2)])
def test_a_cause_that_shows_late_is_news_only_if_it_is_another_object(cause: ClusterProblem, alarms: int) -> None:
    """A health check may take longer to fail than the requests do."""
    time = Timeline()
    time.lasts(60, REQUESTS)
    time.lasts(400, replace(REQUESTS, caused_by=cause.key), cause)
    time.lasts(100)
    assert time.types("all") == ["failure"] * alarms + ["success"]


@pytest.mark.parametrize("severity", Severity)
def test_an_old_problem_does_not_swallow_the_outage_of_another_object(severity: Severity) -> None:
    """The site has worked in spite of it, so it may not be the cause at all."""
    time, old = Timeline(), replace(DB, severity=severity)
    time.lasts(400, old)
    assert time.lasts(400, replace(REQUESTS, caused_by=old.key), old) == ["web fails all requests"]
    assert time.lasts(62, old) == ["resolved: service web"]


def test_the_first_visitors_of_a_site_that_is_known_to_be_down_are_no_news() -> None:
    time, down = Timeline(), replace(WEB, severity=Severity.CRITICAL, caused_by=NODE.key)
    time.lasts(400, NODE, down)
    assert time.lasts(100, NODE, down, replace(REQUESTS, caused_by=down.key)) == []


def test_a_disk_that_fills_up_is_one_story_and_does_not_recover_by_a_power_cut() -> None:
    time, full = Timeline(), replace(NODE, severity=Severity.WARNING, caused_by=DISK.key)
    assert time.lasts(100, DISK) + time.lasts(100, full, DISK) == ["node-2 is 97% full"]
    assert time.lasts(42, NODE) == ["node-2 is down"]
    assert time.lasts(400, NODE) == []


def test_a_stack_hears_of_its_outage_and_its_recovery_whatever_the_node_does() -> None:
    time = Timeline(Receiver(id="shop", stacks=["shop"]), Receiver(id="blog", stacks=["blog"]))
    bank = replace(DB, key="service/bank_db", name="bank_db", stack="bank", caused_by=DISK.key)
    time.lasts(100, DISK, bank)
    time.lasts(100, DISK, bank, replace(DB, stack="shop", caused_by=DISK.key))
    time.lasts(100, DISK, bank)
    assert (time.types("all"), time.types("shop"), time.types("blog")) == (["failure"], ["failure", "success"], [])
    assert "Cause: node-2 is 97% full" in time.sent[1].body
    assert "node-2" not in time.sent[2].body
    assert "bank" not in str(time.sent[1:])


@pytest.mark.parametrize("cause", [(), (DISK,)])
def test_an_escalation_reaches_a_receiver_for_critical_problems(cause: tuple[ClusterProblem, ...]) -> None:
    time, web = Timeline(Receiver(id="pager", only_critical=True)), replace(WEB, caused_by=DISK.key)
    time.lasts(100, web, *cause)
    assert time.types("pager") == []
    time.lasts(42, replace(web, severity=Severity.CRITICAL), *cause)
    time.lasts(100, web, *cause)
    assert time.types("pager") == ["failure"]
    time.lasts(100)
    assert (time.types("all"), time.types("pager")) == (["warning", "failure", "success"], ["failure", "success"])


def test_a_recovery_goes_to_those_who_got_the_alarm() -> None:
    time = Timeline(Receiver(id="old"))
    time.lasts(100, NODE)
    for name in ("new", "late"):
        time.lasts(100, NODE)
        time.receivers.append(Receiver(id=name))
    time.lasts(100)
    assert time.types("all") == time.types("old") == time.types("new") == ["failure", "success"]
    assert time.types("late") == []


def test_a_new_leader_neither_repeats_nor_forgets() -> None:
    time = Timeline()
    time.lasts(100, NODE)
    time.timers = {}
    assert time.lasts(20) + time.lasts(100, NODE) == []
    time.timers = {}
    assert time.lasts(100) == ["resolved: node node-2"]


def test_messages_are_short_and_carry_neither_output_nor_markup() -> None:
    cause = "<!channel> @everyone [click](http://evil) a@sha256:1\r\nBcc: eve \x1b[0m" + "x " * 5000
    problems = [
        replace(WEB, key=str(number), summary=cause, cause=cause, output="password=1") for number in range(2000)
    ]
    time = Timeline()
    time.lasts(42, *problems)
    (message,) = time.sent
    text = message.title + message.body
    assert "\n" not in message.title
    assert not [part for part in ("<", "@everyone", "](", "\r", "\nBcc", "\x1b", "password") if part in text]
    assert "a@sha256:1" in text
    assert "and 1992 more" in text
    assert len(text) < 8000


@pytest.mark.parametrize("reason", [None, FAILURE_REASON_UNHEALTHY, FAILURE_REASON_HOOK])
def test_the_output_of_health_checks_and_hooks_stays_in_the_cluster(reason: FailureReason.ValueType | None) -> None:
    service, task = Service(id="s"), Task(id="t", service_id="s", slot=1, desired_state=TASK_STATE_RUNNING)
    service.spec.annotations.name, service.spec.mode.replicated.replicas = "web", 1
    if reason is None:
        task.status.state = TASK_STATE_STARTING
        task.status.health.failing_streak, task.status.health.last_output = 2, "password=1"
    else:
        task.status.state, task.status.reason, task.status.error = TASK_STATE_FAILED, reason, "it said: password=1"
    snapshot = Snapshot(1_000_000, services={"s": service}, tasks={"t": task})
    (problem,) = find_problems(Snapshot(1_000_000, services={"s": service}, tasks={"t": without_output(task)}))
    assert "password" not in str(problem)
    assert "password" in str(find_problems(snapshot))


def test_a_stacks_receiver_hears_of_a_broken_backup_target() -> None:
    """That problem stands for the stack's own failed backups. Its details name the volumes of others."""
    time = Timeline(Receiver(id="shop", stacks=["shop"]))
    snapshot = Snapshot(0)
    failure = {"code": Cause.DENIED, "why": "bank", "advice": "bank"}
    snapshot.info.troubled_backups.add(id=repository_of("bank"), failure=failure)
    time.lasts(60, *find_problems(snapshot))
    time.lasts(100)
    assert time.types("shop") == ["warning", "success"]
    assert not [each for each in time.sent if "shop" in each.receiver_ids and "bank" in each.title + each.body]


def test_a_stacks_receiver_hears_of_the_full_disk_of_its_volume() -> None:
    """Not of who fills it. Its outage still has messages of its own, and a power cut does not empty the disk."""
    snapshot = replace(healthy(replicas=1), stacks={"k": Stack(id="k", annotations={"name": "shop"})})
    snapshot.services["s"].stack_id = "k"
    snapshot.services["s"].spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="shop_data")
    pressure = snapshot.nodes["n1"].description.resource_pressures.add(
        capacity={"resource": "space", "used": 97, "free": 3}
    )
    pressure.consumers.add(kind="volume", name="bank_data", amount=90)
    (disk,) = find_problems(snapshot)
    time = Timeline(Receiver(id="shop", stacks=["shop"]), Receiver(id="blog", stacks=["blog"]))
    time.lasts(100, disk)
    time.lasts(100, replace(DB, stack="shop", caused_by=disk.key), disk)
    time.lasts(100, disk)
    time.lasts(400, replace(NODE, key="node/n1"))
    assert (time.types("shop"), time.types("blog")) == (["warning", "failure", "success"], [])
    time.lasts(100)
    assert time.types("shop")[3:] == ["success"]
    assert "bank" not in str([each for each in time.sent if "shop" in each.receiver_ids])
