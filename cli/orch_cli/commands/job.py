"""``orch job``: lists jobs, runs them and shows their history."""

import argparse
import sys
from contextlib import aclosing
from functools import partial
from typing import Final, NamedTuple

import orch
from orch_cli.commands.logs import LineWriter
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, note
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing, short_id
from orch_cli.output.units import format_ago, format_elapsed, format_time
from orch_model.job_runs import describe_cron, describe_run, describe_schedule, next_run, outcome_word
from orch_model.services.modes import is_scheduled
from orch_model.services.vacancies import is_unplaced
from orch_proto.objects_pb2 import RUN_OUTCOME_RUNNING, RUN_OUTCOME_SUCCEEDED, JobRun, Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING
from orch_support.clock import now_unix_ms


def _last_run(job: orch.Job) -> JobRun | None:
    """Returns a job's most recent run that actually started, or None if there is none.

    Scheduled runs that were skipped or missed have no number, and are ignored.
    """
    return next((run for run in reversed(job.runs) if run.number), None)


def _last_start(job: orch.Job) -> str:
    run = _last_run(job)
    return format_ago(run.started_at_unix_ms) if run else ""


def _last_outcome(job: orch.Job) -> str:
    run = _last_run(job)
    return outcome_word(run) if run else ""


_JOBS: Final = Listing[orch.Job](
    columns=(
        Column("Name", "NAME", lambda job: job.service.spec.annotations.name),
        Column("Schedule", "SCHEDULE", lambda job: describe_cron(job.service)),
        Column("NextRun", "NEXT RUN", lambda job: next_run(job.service) if is_scheduled(job.service) else ""),
        Column("LastRun", "LAST RUN", _last_start),
        Column("Outcome", "OUTCOME", _last_outcome),
    ),
    quiet="Name",
)


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        rows = _JOBS.rows(await cluster.jobs.list())
    print_listing(_JOBS, sorted(rows, key=lambda row: row["Name"]), arguments)
    return EXIT_OK


def _tasks_of(job: orch.Job, run: JobRun) -> list[Task]:
    """Returns the tasks that belong to one run of a job and have started their process."""
    started = (task for task in job.tasks if task.status.container.started_at_unix_ms)
    return [task for task in started if task.job_iteration == run.number]


class _ListedRun(NamedTuple):
    job: orch.Job
    run: JobRun

    def duration(self) -> str:
        run = self.run
        is_running = run.outcome == RUN_OUTCOME_RUNNING and run.started_at_unix_ms
        duration_ms = now_unix_ms() - run.started_at_unix_ms if is_running else run.duration_ms
        return format_elapsed(duration_ms / 1000) if run.number else ""

    def task_id(self) -> str:
        if self.run.task_id:
            return self.run.task_id
        tasks = _tasks_of(self.job, self.run)
        return tasks[0].id if tasks else ""


_RUNS: Final = Listing[_ListedRun](
    columns=(
        Column("Run", "RUN", lambda each: str(each.run.number or "")),
        Column("Started", "STARTED", lambda each: format_time(each.run.started_at_unix_ms)),
        Column("Duration", "DURATION", _ListedRun.duration),
        Column("Outcome", "OUTCOME", lambda each: outcome_word(each.run)),
        Column("ExitCode", "EXIT CODE", lambda each: str(each.run.exit_code) if each.run.HasField("exit_code") else ""),
        Column("Task", "TASK", _ListedRun.task_id, shorten=short_id),
        Column("Reason", "REASON", lambda each: each.run.reason if each.run.number else describe_run(each.run)),
    ),
    quiet="Run",
)


def _configure_history(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("reference", metavar="SERVICE", help="name, ID or ID prefix of a job")
    parser.add_argument("--logs", type=int, metavar="RUN", help="print the output of this run instead")
    add_list_options(parser, quiet="run numbers")


async def _run_history(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        job = await cluster.jobs.get(arguments.reference)
        name = job.service.spec.annotations.name
        if arguments.logs is not None:
            tasks = _tasks_of(job, JobRun(number=arguments.logs))
            if not tasks:
                why = "it has started no process, or is no longer kept"
                raise CliError(f"run {arguments.logs} of {name} has no logs", why, f"see `orch job history {name}`")
            for task in tasks:
                await _print_logs(cluster, job, task)
            return EXIT_OK
    print_listing(_RUNS, _RUNS.rows(_ListedRun(job, run) for run in reversed(job.runs)), arguments)
    is_table = arguments.format == "table" and not arguments.quiet
    if is_scheduled(job.service) and is_table:
        sys.stdout.flush()
        note(f"{name}: {describe_schedule(job.service)}")
    return EXIT_OK


async def _print_logs(cluster: orch.Client, job: orch.Job, task: Task, *, follow: bool = False) -> None:
    """Prints the logs of a job's task. Lines are prefixed with the task unless the job has one replica."""
    is_alone = job.service.spec.mode.replicated_job.total_completions == 1
    style = argparse.Namespace(raw=is_alone, timestamps=False, no_task_ids=True)
    out, err = (LineWriter(stream.buffer, style, colour=stream.isatty()) for stream in (sys.stdout, sys.stderr))
    async with aclosing(cluster.tasks.log_batches(task.id, follow=follow)) as batches:
        async for batch in batches:
            for line in batch:
                writer = out if line.stream == "stdout" else err
                writer.write(line)
            sys.stdout.flush()
            sys.stderr.flush()
    out.end_line()
    err.end_line()


def _configure_run(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("reference", metavar="SERVICE", help="name, ID or ID prefix of a job")
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for the run or print its output")


async def _run_run(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        service = await cluster.jobs.run(arguments.reference)
        name = service.spec.annotations.name
        shown_waits: set[str] = set()
        shown_tasks: set[str] = set()
        note(f"{name}: run {service.spec_version} has started")
        if arguments.detach:
            return EXIT_OK
        async for run, job in cluster.jobs.follow(service):
            for wait in {task.status.message for task in job.tasks if is_unplaced(task)} - shown_waits:
                shown_waits.add(wait)
                note(f"{name}: {wait}")
            for task in _tasks_of(job, run):
                if task.id in shown_tasks:
                    continue
                shown_tasks.add(task.id)
                await _print_logs(cluster, job, task, follow=task.status.state <= TASK_STATE_RUNNING)
    if run.outcome != RUN_OUTCOME_SUCCEEDED:
        raise CliError(f"{name}: {describe_run(run)}", "", f"see `orch explain {name}`")
    note(f"{name}: {describe_run(run)} in {format_elapsed(run.duration_ms / 1000)}")
    return EXIT_OK


LS: Final = CommandHandler(partial(add_list_options, quiet="names"), _run_ls)
RUN: Final = CommandHandler(_configure_run, _run_run)
HISTORY: Final = CommandHandler(_configure_history, _run_history)
