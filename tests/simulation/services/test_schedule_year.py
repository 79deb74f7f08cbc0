"""Schedules through the calendar, with leader kills, lost writes, outages, node failures and steps of the clock."""

import asyncio
import random
from collections import Counter, defaultdict
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from orch_consensus.errors import TRANSIENT_ERRORS
from orch_manager.control_loops import runner
from orch_manager.control_loops.orchestrator import job_schedules
from orch_manager.state import task_states
from orch_manager.store.changes import Event
from orch_manager.store.transaction import Transaction
from orch_model.cron import due_times
from orch_model.job_runs import outcome_word
from orch_proto import defaults
from orch_proto.objects_pb2 import NODE_STATE_READY, Cluster, JobRun, Node, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import OVERLAP_QUEUE, OVERLAP_SKIP, Overlap
from support.simulation.bare_loops import BareLoops, node
from support.simulation.cluster import stack
from support.simulation.virtual_time import run

BERLIN, HOUR_S, DAY_S = ZoneInfo("Europe/Berlin"), 3600, 86_400
NIGHTLY, HALF_PAST = "30 2 * * *", "30 */2 * * *"
MINUTELY, NODES = "* * * * *", ("node0000", "node0001")


def expected_ms(cron: str, first_ms: int, last_ms: int) -> list[int]:
    """Works out the due times without the library. 02:30 is at 03:00 if it is skipped, and counts only once."""
    hours = (
        datetime.fromtimestamp(hour * HOUR_S, UTC) for hour in range(first_ms // 3_600_000, last_ms // 3_600_000 + 2)
    )
    found = []
    for before, at in pairwise(hours):
        local = before.astimezone(BERLIN)
        if local.hour % 2 == 0 if cron == HALF_PAST else (local.hour, local.fold) == (2, 0):
            found.append(before + timedelta(minutes=30))
        elif cron == NIGHTLY and (local.hour, at.astimezone(BERLIN).hour) == (1, 3):
            found.append(at)
    return [due_ms for at in found if first_ms < (due_ms := int(at.timestamp()) * 1000) <= last_ms]


class Calendar(BareLoops):
    """Control loops whose tasks complete at once, and a record of all that they write."""

    def __init__(self, start: str) -> None:
        super().__init__()
        self.clock.offset_ms = int(datetime.fromisoformat(start).timestamp()) * 1000 - self.clock.unix_ms()
        #: By job, the last state of each entry that its history has had.
        self.entries: defaultdict[str, dict[tuple[int, int], JobRun]] = defaultdict(dict)
        self.tasks: Counter[tuple[str, int]] = Counter()

    async def begin(self, *crons: str, overlap: Overlap.ValueType = OVERLAP_SKIP) -> None:
        await self.store.start()
        await self.create(Cluster(id="cluster"), node(0), node(1))
        await self.schedule(*crons, overlap=overlap)
        self.observer, self.leader = asyncio.create_task(self._observe()), asyncio.create_task(self._lead())

    async def schedule(self, *crons: str, overlap: Overlap.ValueType = OVERLAP_SKIP) -> None:
        specs = [ServiceSpec() for _ in crons]
        for number, (spec, cron) in enumerate(zip(specs, crons, strict=True)):
            spec.annotations.name, spec.task.container.image = f"shop_job{number}", "job:1"
            spec.mode.replicated_job.total_completions = 1
            spec.schedule.cron, spec.schedule.time_zone, spec.schedule.overlap = cron, "Europe/Berlin", overlap
        await self.deploy(stack(*specs))

    async def lose_nodes(self, outage_s: float) -> None:
        await self.lose(NODES)
        await asyncio.sleep(outage_s)
        await self.edit(Node, NODES, lambda item: setattr(item.status, "state", NODE_STATE_READY))

    async def _lead(self) -> None:
        since_s = self.clock.monotonic_s()
        await self.lead(lambda: round((self.clock.monotonic_s() - since_s) * 1000))

    async def _observe(self) -> None:
        with self.store.watch() as watch:
            async for event in watch:
                assert isinstance(event, Event)
                if isinstance(new := event.new, Service):
                    self.entries[new.spec.schedule.cron].update(
                        {(r.number, r.due_unix_ms): r for r in new.job_status.runs}
                    )
                elif isinstance(new, Task):
                    self.tasks[new.service_id, new.job_iteration] += event.old is None
                    while (task := self.store.get(Task, new.id)) and task.status.state == task_states.ASSIGNED:
                        await self._complete(task.id)

    async def _complete(self, task_id: str) -> None:
        def write(transaction: Transaction) -> None:
            task = transaction.edit(Task, task_id)
            task.status.state, task.status.timestamp_unix_ms = task_states.COMPLETE, transaction.now_unix_ms
            transaction.update(task)

        try:
            await self.store.update(write, reason="status")
        except TRANSIENT_ERRORS:
            await asyncio.sleep(0.1)

    async def kill_leader(self, outage_s: float) -> None:
        self.leader.cancel()
        await asyncio.wait([self.leader])
        assert self.leader.cancelled()
        await asyncio.sleep(outage_s)
        self.leader = asyncio.create_task(self._lead())

    async def end(self) -> None:
        await asyncio.sleep(60)
        for task in (self.leader, self.observer):
            assert not task.done()
            task.cancel()
        await self.store.stop()

    def outcomes(self, cron: str) -> list[str]:
        return [outcome_word(entry) for entry in self.entries[cron].values()]


async def live_through(seed: int, start: str, days: int) -> None:
    """Causes a fault around most due times, and then accounts for each of them."""
    rng, loops = random.Random(seed), Calendar(start)
    first_ms, crons = loops.clock.unix_ms(), (NIGHTLY, HALF_PAST)
    await loops.begin(*crons, overlap=OVERLAP_QUEUE if seed == 2 else OVERLAP_SKIP)
    while (now_ms := loops.clock.unix_ms()) < first_ms + days * DAY_S * 1000:
        due_ms = min(expected_ms(cron, now_ms, now_ms + 2 * DAY_S * 1000)[0] for cron in crons)
        await asyncio.sleep(max(0, (due_ms - now_ms) / 1000 + rng.choice((-1, 0, 0.001, 0.003, 0.01, 0.03, 1))))
        fault = rng.random()
        if fault < 0.5:
            await loops.kill_leader(rng.uniform(0, 3))
        elif fault < 0.55:
            await loops.kill_leader(rng.uniform(60, 30 * HOUR_S))
        elif fault < 0.7:  # a step, or a new leader with another clock
            loops.clock.offset_ms += rng.randint(-2 * HOUR_S, 9 * HOUR_S) * 1000
            await (loops.kill_leader(1) if rng.random() < 0.5 else asyncio.sleep(0))
            await loops.edit(
                Node, ["node0000"], lambda item: item.spec.annotations.labels.update({"at": str(rng.random())})
            )
            await asyncio.sleep(2 * HOUR_S)
        elif fault < 0.75:
            await loops.lose_nodes(rng.uniform(1, 5 * HOUR_S))
        elif fault < 0.85:
            loops.datastore.lost_outcomes = 0.5
        await asyncio.sleep(60)
        loops.datastore.lost_outcomes = 0.0
    last_ms = loops.clock.unix_ms()
    await loops.end()
    for cron in crons:
        entries, expected = loops.entries[cron].values(), expected_ms(cron, first_ms, last_ms + 60_000)
        handled = [entry.due_unix_ms for entry in entries if entry.number]
        for entry in (entry for entry in entries if not entry.number):
            handled += [due_ms for due_ms in expected if entry.due_unix_ms <= due_ms <= entry.last_due_unix_ms]
        assert sorted(handled) == expected, f"seed {seed}: {cron}"
    assert set(loops.tasks.values()) == {1}
    assert len(loops.tasks) == sum(loops.outcomes(cron).count("succeeded") for cron in crons) > days
    assert days < 365 or {"missed", "skipped"} <= set(loops.outcomes(HALF_PAST))


@pytest.fixture(autouse=True)
def _long_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spares a million idle rounds a year. They only look for steps of the clock, which a write reveals here."""
    monkeypatch.setattr(runner, "_LONGEST_WAIT_S", float(HOUR_S))


@pytest.mark.parametrize(
    ("seed", "start", "days"),
    [
        (0, "2027-03-26T12:00Z", 3),
        (1, "2027-10-29T12:00Z", 3),
        *(
            pytest.param(seed, "2027-01-01T00:00Z", 365, marks=[pytest.mark.long, pytest.mark.timeout(900)])
            for seed in range(3)
        ),
    ],
)
def test_each_due_time_runs_once_or_is_reported(seed: int, start: str, days: int) -> None:
    """No run is doubled, and none is missed without an entry in the history."""
    run(live_through(seed, start, days))


def test_a_clock_that_was_days_ahead_does_not_silence_a_schedule() -> None:
    """After the correction, runs continue. The due time that has already run does not run again."""

    async def main() -> None:
        loops = Calendar("2027-06-01T12:00Z")
        await loops.begin(NIGHTLY)
        for step_ms in (3 * DAY_S * 1000, -3 * DAY_S * 1000):
            await asyncio.sleep(2 * HOUR_S)
            loops.clock.offset_ms += step_ms
        await asyncio.sleep(4 * DAY_S)
        await loops.end()
        assert loops.outcomes(NIGHTLY) == ["missed", *["succeeded"] * 3, "skipped", "succeeded"]

    run(main())


def test_a_queued_due_time_runs_once() -> None:
    """While a run is blocked, the first due time waits for it, and the later ones are reported."""

    async def main() -> None:
        loops = Calendar("2027-06-01T12:00Z")
        await loops.begin(HALF_PAST, overlap=OVERLAP_QUEUE)
        first_ms = loops.clock.unix_ms()
        await loops.lose_nodes(7 * HOUR_S)
        await loops.end()
        due = expected_ms(HALF_PAST, first_ms, loops.clock.unix_ms())
        assert list(loops.entries[HALF_PAST]) == [(1, due[0]), (0, due[2]), (2, due[1])]
        assert loops.outcomes(HALF_PAST) == ["succeeded", "skipped", "succeeded"]

    run(main())


def test_a_long_run_stays_in_the_history() -> None:
    """Other entries make way, because a run that is forgotten would be stopped without a report."""

    async def main() -> None:
        loops = Calendar("2027-06-01T12:00Z")
        await loops.begin(HALF_PAST)
        await loops.lose(NODES)
        await asyncio.sleep(HOUR_S)
        for _ in range(defaults.JOB_RUN_HISTORY):
            await loops.kill_leader(4 * HOUR_S)
            await asyncio.sleep(60)
        await loops.lose_nodes(0)
        await loops.end()
        assert loops.outcomes(HALF_PAST)[:3] == ["succeeded", "missed", "skipped"]

    run(main())


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_step_back_repeats_no_due_time(is_changed: bool) -> None:  # noqa: FBT001
    """That holds for those that have left the history, and if the schedule changes meanwhile."""

    async def main() -> None:
        loops, minutes = Calendar("2027-06-01T12:00:30Z"), defaults.JOB_RUN_HISTORY + 2
        await loops.begin(MINUTELY)
        await asyncio.sleep(minutes * 60)
        loops.clock.offset_ms -= minutes * 60_000
        await loops.schedule(MINUTELY, overlap=OVERLAP_QUEUE if is_changed else OVERLAP_SKIP)
        await asyncio.sleep(minutes * 60)
        await loops.end()
        assert loops.outcomes(MINUTELY) == ["succeeded"] * (minutes + 1)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize(("back_h", "outages"), [(40, 0), (24 * 365, 0), (100, 20)])
def test_a_long_step_back_repeats_no_due_time(back_h: int, outages: int) -> None:
    """Nor does the step that undoes it. The runs that are left out are reported, and then the schedule continues."""

    async def main() -> None:
        loops = Calendar("2027-06-01T12:00Z")
        await loops.begin(HALF_PAST)
        for _ in range(outages):
            await loops.kill_leader(4 * HOUR_S)
            await asyncio.sleep(60)
        for step_h in (-back_h, back_h - 20):
            await asyncio.sleep(30 * HOUR_S if step_h < 0 else 0)
            loops.clock.offset_ms += step_h * HOUR_S * 1000
            await asyncio.sleep(12 * HOUR_S if step_h < 0 else 4 * HOUR_S)
        trouble = loops.store.all(Service)[0].job_status.trouble.reason
        await asyncio.sleep(DAY_S)
        await loops.end()
        assert set(Counter(due_ms for number, due_ms in loops.entries[HALF_PAST] if number).values()) == {1}
        assert "set back" in trouble
        status = loops.store.all(Service)[0].job_status
        assert (loops.outcomes(HALF_PAST)[-1], status.HasField("trouble")) == ("succeeded", False)
        assert len(status.used_spans_unix_ms) <= 2 * defaults.SCHEDULE_USED_SPANS

    run(main())


def test_a_change_keeps_the_run_that_is_owed() -> None:
    """A deploy just after an outage does not cancel the run that makes up for it."""

    async def main() -> None:
        loops = Calendar("2027-06-01T12:00Z")
        await loops.begin(NIGHTLY)
        await asyncio.sleep(60)
        await loops.kill_leader(DAY_S)
        await loops.schedule("@yearly")
        await loops.end()
        assert loops.outcomes("@yearly") == ["succeeded"]

    run(main())


def test_a_year_without_a_leader_costs_little(monkeypatch: pytest.MonkeyPatch) -> None:
    """Half a million due times become one entry and one run, after a few look-ups."""
    lookups: list[object] = []
    monkeypatch.setattr(job_schedules, "due_times", lambda *args: (lookups.append(args), due_times(*args))[1])  # type: ignore[func-returns-value]

    async def main() -> None:
        loops = Calendar("2027-06-01T12:00:01Z")
        await loops.begin(MINUTELY)
        await loops.kill_leader(365 * DAY_S - 10)
        await loops.end()
        assert loops.outcomes(MINUTELY)[:2] == ["missed", "succeeded"]
        assert len(lookups) < 50

    run(main())
