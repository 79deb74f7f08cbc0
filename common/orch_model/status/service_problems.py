"""Finds the problems of services, such as missing replicas, crash loops and paused updates.

A service has one problem for each cause, however many tasks the cause affects. A missing replica has many possible
causes, and the failure of one service blocks others. So `_Check` first evaluates each service by its own tasks. The
problems are then linked by `caused_by`: the paused members of a pod to the member that failed, and waiting services to
the dependency that has a problem.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from shlex import quote
from typing import Final

from orch_model.events import failure_text
from orch_model.job_runs import active_run
from orch_model.request_limits.kinds import as_size
from orch_model.services.constraints import constraints_of
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import (
    Slot,
    desired_tasks,
    is_global,
    is_job,
    is_scheduled,
    is_standalone,
    is_stopped,
    slot_of,
)
from orch_model.services.pods import sidecar_target, target_chain
from orch_model.services.readiness import is_overdue
from orch_model.services.releases import fails_requests
from orch_model.services.restart import EXIT_STATES, is_restart, uptime_ms
from orch_model.services.revisions import belongs_to, has_fallback, is_waiting, waits_for_data
from orch_model.services.rollouts import has_paused_update, was_rolled_back
from orch_model.services.slot_health import (
    CRASHED_CLASSES,
    SlotClass,
    SlotCriteria,
    SlotHealth,
    classify_task,
    has_crashed,
    last_exit,
    tasks_by_slot,
)
from orch_model.services.standalone_runs import is_started
from orch_model.services.task_counts import should_run
from orch_model.services.vacancies import is_unplaced, not_restarted
from orch_model.status import service_wording
from orch_model.status.job_problems import run_finding
from orch_model.status.problem import ClusterProblem, ProblemKind, Repair, RepairKind, Severity, duration
from orch_model.status.service_wording import Finding
from orch_model.status.snapshot import Snapshot
from orch_model.status.userns_problems import userns_problems
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import ROLLOUT_PHASE_CANARY, WAIT_REASON_STOPPED_ROLLOUT, Service, Task
from orch_proto.types_pb2 import TASK_STATE_REJECTED, TASK_STATE_RUNNING
from orch_support.text import counted, first_few

#: The topic of the problem of a sidecar whose main service is gone. Problem keys are stored, so it has the old word.
_LOST_MAIN_SERVICE: Final = "partner"
_NAMES_SHOWN: Final = 5


def service_problems(
    snapshot: Snapshot, node_problems: Mapping[str, ClusterProblem], settled: set[str]
) -> list[ClusterProblem]:
    """Returns the problems of all services and standalone containers.

    `node_problems` has the problems of the nodes by node ID, to link to as causes. Services whose IDs are in `settled`
    are skipped. The IDs of services that have no problem, and cannot get one without changing, are added to `settled`.
    """
    unsettled = (each for each in snapshot.examined_services if each.id not in settled and not is_standalone(each))
    services = [(each, list(snapshot.groups.get(each.id, {}).values())) for each in unsettled]
    containers = ((service, tasks) for service, tasks in snapshot.containers if is_started(tasks))
    checks = [_Check(snapshot, node_problems, service, tasks) for service, tasks in (*services, *containers)]
    found = {check.name: check.problems() for check in checks}
    without_userns = [(check.service, task) for check in checks if (task := check.task_without_userns())]
    settled.update(check.service.id for check in checks if not found[check.name] and check.is_steady())
    settled.difference_update(service.id for service, _ in without_userns)
    _link_paused_pods([check.service for check in checks], found)
    _add_dependency_problems(checks, found)
    own = (problem for problems in found.values() for problem in problems)
    return [*own, *_stop_problems(snapshot), *userns_problems(snapshot, without_userns)]


def _stop_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a warning for each stack with stopped services, as a reminder to start them again."""
    by_stack: dict[str, list[Service]] = {}
    for service in snapshot.examined_services:
        if is_stopped(service) and not service.pending_delete:
            by_stack.setdefault(snapshot.stack_name(service), []).append(service)
    for stack, services in by_stack.items():
        names = sorted(service.spec.annotations.name for service in services)
        yield ClusterProblem(
            key=f"stack/{stack}/stopped",
            severity=Severity.WARNING,
            kind="stack",
            name=stack,
            summary=f"has {counted(len(names), 'stopped service')}",
            cause=f"orch stack stop has stopped {first_few(names, _NAMES_SHOWN)}",
            advice=f"When the maintenance is over, run `orch stack start {quote(stack)}`.",
            command=f"orch stack services {quote(stack)}",
            repair=Repair(RepairKind.START_STACK, stack),
            since_unix_ms=min(service.stopped_since_unix_ms for service in services),
            stack=stack,
        )


def _add_dependency_problems(checks: Sequence[_Check], found: Mapping[str, list[ClusterProblem]]) -> None:
    """Adds a problem to each service that is blocked by a dependency, along chains of any length."""
    waiting = [check for check in checks if is_waiting(check.service) and not check.service.pending_delete]
    dependants: dict[str, list[_Check]] = {}
    for check in waiting:
        for each in check.service.spec.depends_on:
            dependants.setdefault(each.service, []).append(check)
    undecided = set(waiting)
    # Each pass handles the services that wait for a service which got a problem in the previous pass.
    while waiting:
        dependency_problems = {check: check.dependency_problem(found) for check in waiting}
        following: list[_Check] = []
        for check, problem in dependency_problems.items():
            if problem:
                found[check.name].append(problem)
                undecided.remove(check)
                following += dependants.get(check.name, ())
        waiting = [check for check in dict.fromkeys(following) if check in undecided]


def _topic(problem: ClusterProblem) -> str:
    """Returns the topic of a service's problem, such as "crash", which is the last part of its key."""
    return problem.key.rpartition("/")[2]


def _link_paused_pods(services: Iterable[Service], found: Mapping[str, list[ClusterProblem]]) -> None:
    """Links the paused updates of a pod's members to a single cause, by setting `caused_by` in `found`.

    That cause is a member's own problem, or else the pause of the pod's main service.
    """
    paused = {each.spec.annotations.name: each.spec for each in services if has_paused_update(each)}
    pods: dict[str, list[ClusterProblem]] = {}
    for name, spec in paused.items():
        main = [name, *target_chain(spec, paused)][-1]
        # `_Check.problems` puts the problem of an update last.
        if found[name] and _topic(found[name][-1]) == "update":
            pods.setdefault(main, []).append(found[name][-1])
    for main, pauses in pods.items():
        # A pause with a known cause explains the other pauses best. Among equals, prefer that of the main service.
        candidates = [each for each in pauses if each.caused_by] or pauses
        of_main = [each for each in candidates if each.name == main]
        first = of_main[0] if of_main else candidates[0]
        for pause in pauses:
            if pause is not first and not pause.caused_by:
                found[pause.name][-1] = replace(pause, caused_by=first.caused_by or first.key)


class _Check:
    """Examines one service or standalone container and its tasks, and produces its problems."""

    def __init__(
        self, snapshot: Snapshot, node_problems: Mapping[str, ClusterProblem], service: Service, tasks: Sequence[Task]
    ) -> None:
        self.service = service
        self.name = service.spec.annotations.name
        self._snapshot = snapshot
        self._node_problems = node_problems
        self._tasks = tasks
        self._now_ms = snapshot.now_unix_ms
        self._desired = desired_tasks(service) or 0
        #: The tasks that should run.
        self._live = list(filter(should_run, tasks))
        criteria = SlotCriteria(is_down=snapshot.down.__contains__, is_steady=self._has_recovered)
        # Each live task is classified by itself, because an old task that serves must not hide a new one that crashes.
        self._health = [classify_task(task, self._history(task), criteria) for task in self._live]
        #: The live tasks that are actually running on a node that is up.
        self._running = [
            each.task
            for each in self._health
            if each.task.status.state == TASK_STATE_RUNNING and each.kind is not SlotClass.UNREACHABLE
        ]
        #: The number of running tasks that are not likely to crash again.
        self._healthy = sum(each.kind is SlotClass.HEALTHY for each in self._health)

    def problems(self) -> list[ClusterProblem]:
        """Returns the service's problems, one for each distinct cause. A problem with its update comes last."""
        if self.service.reconcile_error:
            return [self._problem(service_wording.reconcile_error(self.service))]
        if self.service.pending_delete or self.service.rollout.is_skipped or is_stopped(self.service):
            return []
        given_up = self._given_up()
        if given_up and self._is_paused_migration():
            return [self._problem(service_wording.failed_migration(self._snapshot, self.service, given_up))]
        by_topic: dict[str, Finding] = {}
        for finding in (
            given_up,
            *map(self._check_slot, self._suspects()),
            self._memory_kills(),
            self._unhealthy(),
            service_wording.at_maximum(self.service),
        ):
            if finding:
                by_topic.setdefault(finding.topic, finding)
        causes = list(by_topic.values()) if by_topic else [self._without_tasks()]
        problems = [self._problem(finding) for finding in causes if finding]
        update = self._check_update(caused_by=problems[0].key if problems else "")
        return problems + [self._problem(finding) for finding in (self._paused_tasks(), update) if finding]

    def is_steady(self) -> bool:
        """Returns whether the service is in a steady state, which cannot become a problem just by time passing."""
        is_complete = is_job(self.service) or len(self._live) >= self._expected_tasks()
        may_wait = is_waiting(self.service) or active_run(self.service)
        return is_complete and self._healthy == len(self._live) and not may_wait

    def task_without_userns(self) -> Task | None:
        """Returns a running task that could not get the user namespace that is its team's default, or None."""
        return next((task for task in self._running if task.status.userns_problem), None)

    def _expected_tasks(self) -> int:
        """Returns how many live tasks the service should have.

        A global service is expected to have at least one, because having no eligible node is a problem too.
        """
        return max(self._desired, 1) if is_global(self.service) else self._desired

    def _problem(self, finding: Finding) -> ClusterProblem:
        finding = service_wording.unless_it_undoes_a_rollback(self._snapshot, self.service, finding)
        kind: ProblemKind = "container" if is_standalone(self.service) else "service"
        summary = finding.summary
        severity = Severity.WARNING
        if kind == "service" and not is_job(self.service):
            running = len({slot_of(task) for task in self._running})
            # The stable revision of a global service may have more nodes than its new revision.
            wanted = max(self._desired, running) if is_global(self.service) else self._desired
            summary += f" ({running} of {counted(wanted, 'replica')} running)"
            if self._desired and not self._healthy:
                severity = Severity.CRITICAL
        return ClusterProblem(
            key=f"{kind}/{self.name}/{finding.topic}",
            severity=finding.severity or severity,
            kind=kind,
            name=self.name,
            summary=summary,
            cause=finding.cause,
            advice=finding.advice,
            command=finding.command or f"orch explain {quote(self.name)}",
            repair=finding.repair,
            output=self._snapshot.last_output(finding.task) if finding.task else "",
            since_unix_ms=finding.since_unix_ms,
            caused_by=finding.caused_by,
            stack=self._snapshot.stack_name(self.service),
            task_id=finding.task.id if finding.task else "",
        )

    def _first_node_problem(self, node_ids: Iterable[str]) -> str:
        """Returns the problem key of the first of these nodes that has a problem, or an empty string."""
        return next((self._node_problems[each].key for each in node_ids if each in self._node_problems), "")

    # ---- tasks that ended ------------------------------------------------------------------------

    @cached_property
    def _by_slot(self) -> Mapping[Slot, list[Task]]:
        return tasks_by_slot(self._tasks)

    def _history(self, live: Task) -> Sequence[Task]:
        """Returns the tasks of a live task's slot. They matter only after a restart, and grouping them takes time."""
        return self._by_slot[slot_of(live)] if is_restart(live) else ()

    def _has_recovered(self, task: Task) -> bool:
        """Returns whether a running task has run long enough to count as recovered from the crashes before it.

        In a crash loop, the task must run considerably longer than its predecessors did.
        """
        up_ms = self._now_ms - (task.status.container.started_at_unix_ms or task.running_since_unix_ms)
        if not task.restart_count or up_ms >= defaults.RESTART_BACKOFF_RESET_MS:
            return True
        newest_first = sorted(self._history(task), key=lambda each: -each.meta.created_at_unix_ms)
        exits = [each for each in newest_first if each.status.state in EXIT_STATES][: task.restart_count]
        if exits and exits[0].status.state == TASK_STATE_REJECTED:
            return True  # its predecessor never started, and this task has
        if task.restart_count == 1:  # a single crash is not a loop
            return up_ms >= defaults.STATUS_SETTLE_MS
        # How long an earlier task ran under other resource limits says nothing about this task.
        comparable = [] if task.limits_version else [each for each in exits if not each.limits_version]
        short_runs_ms = (each for each in map(uptime_ms, comparable) if each < defaults.RESTART_BACKOFF_RESET_MS)
        return up_ms >= defaults.STATUS_SETTLE_MS + 2 * max(short_runs_ms, default=0)

    def _not_restarted(self) -> tuple[list[Task], list[Task]]:
        ended = [task for task in self._tasks if task.desired_state == types.TASK_STATE_SHUTDOWN]
        return not_restarted(self.service, self._live, ended)

    def _given_up(self) -> Finding | None:
        """Returns a finding if a slot has failed and will not be restarted, or else None.

        For a scheduled job, the finding is about its failed or missed runs instead.
        """
        if is_scheduled(self.service):
            return run_finding(self._snapshot, self.service)
        if is_job(self.service):
            run = current_run(self.service, self._tasks).values()
            failed = [slot.task for slot in run if slot.state is SlotState.FAILED]
            summary = f"has failed in {len(failed)} of {self._desired} tasks" if self._desired > 1 else "has failed"
        elif len(self._live) < self._desired and not is_standalone(self.service):
            _, failed = self._not_restarted()
            summary = "has failed and is not restarted"
        else:
            return None
        last = max(failed, key=lambda task: task.status.timestamp_unix_ms, default=None)
        return service_wording.given_up(self._snapshot, self.service, last, summary) if last else None

    def _is_paused_migration(self) -> bool:
        """Returns whether the service's update is paused, and another service of its stack needs it to complete."""
        service = self.service
        if not service.stack_id or not has_paused_update(service) or was_rolled_back(service):
            return False
        return any(
            each.service == self.name and each.condition == types.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
            for other in self._snapshot.services.values()
            for each in other.spec.depends_on
        )

    def _memory_kills(self) -> Finding | None:
        """Returns a finding if the service's tasks have been OOM-killed repeatedly of late, or else None.

        Only kills since the last update count, because that update may have raised the memory limit.
        """
        since_ms = max(self._now_ms - defaults.STATUS_RECENT_MS, self.service.rollout.update.started_at_unix_ms)
        # The time and number of kills, by task ID. Events supply the kills of tasks that no longer exist.
        kills = {key: (at_ms, 1) for key, at_ms in self._snapshot.memory_kills.get(self.name, {}).items()}
        for task in self._tasks:
            if task.status.reason == types.FAILURE_REASON_OOM:
                kills[task.id] = task.status.timestamp_unix_ms, 1
            elif task.status.oom_kills:
                kills[task.id] = task.status.timestamp_unix_ms, task.status.oom_kills
        count = sum(number for at_ms, number in kills.values() if at_ms >= since_ms)
        if count < defaults.STATUS_MEMORY_KILLS or not self._live:
            return None
        cause = f"killed {count} times in the last hour"
        if limit := self.service.spec.task.resources.limits.memory_bytes:
            cause += f" (its limit is {as_size(limit)})"
        return replace(service_wording.out_of_memory(self.service, cause), severity=Severity.WARNING)

    # ---- tasks that should run -------------------------------------------------------------------

    def _unhealthy(self) -> Finding | None:
        """Returns a finding if this is a standalone container that fails its health check, or else None.

        Unlike the task of a service, an unhealthy standalone container keeps running.
        """
        if is_standalone(self.service):
            for task in self._running:
                if task.status.health.state == types.HEALTH_STATE_UNHEALTHY:
                    return self._failed_checks(task)
        return None

    def _paused_tasks(self) -> Finding | None:
        """Returns a finding if a user has paused tasks of a service, which then count as running but do no work."""
        paused = sorted(self._snapshot.task_name(task) for task in self._running if task.status.paused)
        if not paused or is_standalone(self.service):
            return None
        is_outage = len(paused) == len(self._running) and not is_job(self.service)
        return Finding(
            "paused",
            f"has {counted(len(paused), 'paused task')}",
            f"a user has paused {first_few(paused, _NAMES_SHOWN)}",
            f"Resume each paused task, as in `orch task unpause {quote(paused[0])}`.",
            f"orch service ps {quote(self.name)}",
            severity=Severity.CRITICAL if is_outage else Severity.WARNING,
        )

    def _failed_checks(self, task: Task) -> Finding:
        health = task.status.health
        name = self._snapshot.task_name(task)
        cause = f"{name}: {counted(health.failing_streak, 'check')} in a row failed: {health.last_output.strip()}"
        return replace(service_wording.unhealthy(self.service, cause), task=task)

    def _suspects(self) -> Iterator[SlotHealth]:
        """Yields the slots that may have a problem, and that `_check_slot` should therefore examine.

        Examining every slot would be too slow during a large deploy.
        """
        recent_ms = self._now_ms - defaults.STATUS_UNASSIGNED_MS
        reasons: set[str] = set()
        for slot in self._health:
            if slot.kind is SlotClass.PENDING:
                # Examine only one of all the tasks that are pending for the same reason.
                is_suspect = slot.task.status.message not in reasons
                reasons.add(slot.task.status.message)
            elif slot.kind is SlotClass.STARTING:
                is_suspect = slot.task.meta.created_at_unix_ms <= recent_ms or is_overdue(slot.task)
            else:
                is_suspect = slot.kind is not SlotClass.HEALTHY
            if is_suspect:
                yield slot

    def _check_slot(self, slot: SlotHealth) -> Finding | None:
        task = slot.task
        if task.status.state <= types.TASK_STATE_PENDING:
            caused_by = self._awaited_node_problem(task)
            if caused_by or is_unplaced(task):
                return service_wording.unplaced(self._snapshot, task, caused_by)
        if slot.kind is SlotClass.UNREACHABLE:
            caused_by = self._first_node_problem([task.node_id])
            return replace(service_wording.on_down_node(self._snapshot, task), caused_by=caused_by)
        if slot.kind not in CRASHED_CLASSES:
            return self._slow(task)
        if slot.crashed is None:  # the tasks that ended are no longer kept
            cause = f"{self._snapshot.task_name(task)} has ended {counted(task.restart_count, 'time')} in a row"
            return service_wording.crash(self.service, cause, is_repeated=True)
        crashes = task.restart_count + 1 if slot.crashed is task else task.restart_count
        finding = service_wording.failure(self._snapshot, self.service, slot.crashed, crashes)
        wait_ms = task.not_before_unix_ms - self._now_ms
        if wait_ms > 0:
            return replace(finding, cause=f"{finding.cause}; the next attempt is in {duration(wait_ms)}")
        return finding

    def _awaited_node_problem(self, task: Task) -> str:
        """Returns the problem key of an unready node that a pending task is waiting for, or an empty string."""
        unready = service_wording.unready_node_ids(task)
        # The scheduler records only its first objection to a node, and checks readiness first. So an unready node may
        # be unsuitable anyway, for example by a constraint. It is blamed only if it has the task's volume, if all nodes
        # are unready, or if the service has had a task there.
        has_volume = any(each.volume for each in task.refusals)
        is_only_choice = has_volume or all(each.filter == "ready" for each in task.refusals)
        if unready and not is_only_choice:
            unready = [node_id for node_id in unready if node_id in self._used_node_ids]
        return self._first_node_problem(unready)

    @cached_property
    def _used_node_ids(self) -> set[str]:
        return {task.node_id for task in self._tasks}

    def _slow(self, task: Task) -> Finding | None:
        """Returns a finding for a task that fails its health checks while starting, or is slow to start, or None.

        This is the fallback for tasks that no more specific rule explains.
        """
        status = task.status
        name = self._snapshot.task_name(task)
        if is_overdue(task):
            return replace(service_wording.not_listening(self.service, f"{name}: {status.error}"), task=task)
        up_ms = self._now_ms - status.container.started_at_unix_ms
        if status.health.failing_streak and up_ms >= defaults.STATUS_UNASSIGNED_MS:
            return self._failed_checks(task)
        since_ms = max(task.meta.created_at_unix_ms, task.not_before_unix_ms)
        waited_ms = self._now_ms - since_ms
        is_assigned = status.state >= types.TASK_STATE_ASSIGNED
        limit_ms = defaults.STATUS_STARTING_MS if is_assigned else defaults.STATUS_UNASSIGNED_MS
        if waited_ms < limit_ms or status.state >= TASK_STATE_RUNNING:
            return None
        return Finding(
            "slow",
            "is slow to start",
            f"{name} has not started for {duration(waited_ms)}: {status.error or status.message}",
            "See what it waits for.",
            # Not critical even if no replica runs, because a slow pull may well finish.
            severity=Severity.WARNING if is_assigned else None,
            since_unix_ms=since_ms,
        )

    # ---- the service as a whole ------------------------------------------------------------------

    def _without_tasks(self) -> Finding | None:
        """Returns a finding if the service has replicas for which no task exists at all, or else None.

        Examples are a sidecar whose main service was removed, and a global service without an eligible node.
        """
        service = self.service
        target = sidecar_target(service.spec.task)
        waits_in_pod = is_waiting(service) and bool(target)
        if waits_in_pod and target not in self._snapshot.service_names:
            cause = f"{target} was removed"
            advice = "Deploy both again, or remove this service."
            return Finding(
                _LOST_MAIN_SERVICE,
                "has lost its main service",
                cause,
                advice,
                since_unix_ms=service.rollout.wait.since_unix_ms,
            )
        may_lack_tasks = is_waiting(service) or is_job(service)
        if may_lack_tasks or len(self._live) >= self._expected_tasks():
            return None
        matches_no_node = is_global(service) and service.HasField("global_nodes") and not self._desired
        if matches_no_node:
            return Finding(
                "placement",
                "has no suitable node",
                f"no active node meets its constraints: {', '.join(constraints_of(service.spec.task))}",
                "Change the constraints, or label or activate a node.",
                "orch node ls",
                caused_by=self._first_node_problem(each.node_id for each in self._tasks),
            )
        completed, _ = self._not_restarted()
        missing = self._desired - len(self._live) - len(completed)
        since_ms = max([service.meta.updated_at_unix_ms, *(each.meta.updated_at_unix_ms for each in self._tasks)])
        if missing <= 0 or self._now_ms - since_ms < defaults.STATUS_UNASSIGNED_MS:
            return None
        cause = f"no task has been created for {counted(missing, 'replica')}"
        return Finding("slow", "lacks replicas", cause, "See what happened to it.", since_unix_ms=since_ms)

    def _check_update(self, caused_by: str) -> Finding | None:
        service = self.service
        status = service.rollout.update
        if waits_for_data(service):
            return service_wording.away_from_data(service)
        if fails_requests(service):
            return service_wording.failing_requests(service)
        if has_paused_update(service):
            return self._paused_update(caused_by)
        if not (was_rolled_back(service) and status.is_automatic_rollback):
            return None
        stack = self._snapshot.stacks.get(service.stack_id)
        # An update of a single service also creates a release, but it does not try this service again.
        deploys = (each for each in (stack.current, *stack.history) if not each.is_piecemeal) if stack else ()
        is_deployed_again = any(each.deployed_at_unix_ms > status.started_at_unix_ms for each in deploys)
        if is_deployed_again or self._now_ms - status.started_at_unix_ms >= defaults.STATUS_ROLLBACK_MS:
            return None
        abandoned = (each for each in self._tasks if each.spec_version == service.previous.spec_version)
        failed = next((each for each in abandoned if has_crashed(each) or is_overdue(each)), None)
        return service_wording.rolled_back(self._snapshot, service, failed)

    def _paused_update(self, caused_by: str) -> Finding:
        """Returns the finding for the service's paused update or rollback.

        If no other problem explains the pause, the finding names the task that crashed. That task has no problem of its
        own, because it has not been restarted.
        """
        finding = service_wording.paused_update(self.service, caused_by)
        failed = filter(has_crashed, self._tasks)
        crashed = last_exit(each for each in failed if belongs_to(each, self.service))
        if caused_by or crashed is None:
            return finding
        is_from_earlier_rollout = crashed.status.timestamp_unix_ms < self.service.rollout.update.started_at_unix_ms
        if is_from_earlier_rollout:
            return finding
        name = self._snapshot.task_name(crashed)
        why = crashed.status.error or failure_text(crashed)
        return replace(finding, cause=f"{finding.cause} ({name}: {why})", task=crashed)

    def _follows_canary(self) -> bool:
        """Returns whether the service's stack is waiting for a canary to be promoted.

        Dependent services may then wait for as long as the user likes, without that being a problem.
        """
        stack = self._snapshot.stacks.get(self.service.stack_id)
        return stack is not None and stack.current.phase == ROLLOUT_PHASE_CANARY

    def dependency_problem(self, found: Mapping[str, list[ClusterProblem]]) -> ClusterProblem | None:
        """Returns a problem if the service waits for a dependency that has a problem, or has waited too long.

        `found` has the problems found so far, by service name.
        """
        service = self.service
        if is_stopped(service) or any(_topic(problem) in (_LOST_MAIN_SERVICE, "move") for problem in found[self.name]):
            return None
        causes = (problem for each in service.spec.depends_on for problem in found.get(each.service, ()))
        cause = next(causes, None)
        if (
            service.rollout.wait.reason == WAIT_REASON_STOPPED_ROLLOUT
            and service.rollout.wait.service in self._snapshot.rolled_back
        ):
            return self._problem(service_wording.stranded(self._snapshot, service, cause.key if cause else ""))
        is_recent = self._now_ms - service.rollout.wait.since_unix_ms < defaults.STATUS_STARTING_MS
        if cause is None and (is_recent or self._follows_canary()):
            return None
        finding = Finding(
            "dependency",
            "is waiting for a dependency",
            f"it {service.rollout.wait.message}",
            "It starts automatically when the dependency is ready.",
            since_unix_ms=service.rollout.wait.since_unix_ms,
        )
        runs_once = is_job(service) and not is_scheduled(service)
        if has_fallback(service) and not runs_once:
            advice = "The stable revision stays in use. The update starts automatically when the dependency is ready."
            finding = replace(finding, summary="has an update that waits for a dependency", advice=advice)
        if cause is None:
            return self._problem(replace(finding, severity=Severity.WARNING))
        # Link to the root cause, because a chain of dependencies may be too long to nest.
        if cause.caused_by and _topic(cause) == "dependency":
            finding = replace(finding, command=cause.command, repair=cause.repair)
            return self._problem(replace(finding, caused_by=cause.caused_by))
        return self._problem(replace(finding, command=f"orch explain {quote(cause.name)}", caused_by=cause.key))
