"""``orch status`` and ``orch explain``: lists the cluster's problems, and explains an object's state."""

import argparse
import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from shlex import quote
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, note
from orch_cli.handler import CommandHandler
from orch_cli.output.escaping import escape_line, strip_sequences
from orch_cli.output.objects import add_json_option
from orch_cli.output.routes import canary_table
from orch_cli.output.units import format_time
from orch_model.enums import enum_word
from orch_model.services.canary import next_steps
from orch_model.status.problem import duration
from orch_model.status.problems import NO_LEADER
from orch_proto.control_pb2 import EventLevel
from orch_support.clock import now_unix_ms
from orch_support.text import counted

#: The name of each exit status of ``orch status``, which follows the convention of monitoring plugins.
_STATUSES: Final = ("ok", "warning", "critical", "unknown")
_UNKNOWN: Final = 3
_OUTPUT_LINES: Final = 5


def _configure_status(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", nargs="?", default="", help="show only what affects this stack")
    add_json_option(parser)
    parser.epilog = "Exit status: 0 if all is well, 1 for a warning, 2 if something is critical, 3 if it is unknown."


async def _run_status(arguments: argparse.Namespace) -> int:
    try:
        async with connect(arguments) as cluster:
            report = await cluster.cluster.status_report(arguments.stack)
            problems = [orch.ClusterProblem.from_message(each) for each in report.problems]
            canaries = list(report.awaiting_promotion)
            tables = {}
            if all(each.key != NO_LEADER for each in problems):  # only the leader knows a canary's requests
                tables = {name: await canary_table(cluster, await cluster.services.get(name)) for name in canaries}
    except orch.OrchError as error:
        if arguments.format == "json":
            print(json.dumps({"status": _STATUSES[_UNKNOWN], "error": str(error), "problems": []}))
        else:
            print(escape_line(f"The status is unknown: {error.what}: {error.why}"), flush=True)
            note(error.advice)
        return _UNKNOWN
    status = max((int(each.severity) for each in problems), default=0)
    notes = list(report.notes)
    if arguments.format == "json":
        document: dict[str, object] = {"status": _STATUSES[status], "problems": [*map(_as_json, problems)]}
        if canaries:
            document["awaiting_promotion"] = canaries
        if notes:
            document["notes"] = notes
        print(json.dumps(document, ensure_ascii=False))
        return status
    if problems:
        roots = [each for each in problems if not each.caused_by]
        need = "needs" if len(roots) == 1 else "need"
        print(f"{counted(len(roots), 'problem')} {need} attention.")
        print_problems(problems)
    else:
        print(f"All is well with {arguments.stack}." if arguments.stack else "All is well.")
    for text in notes:
        print(f"\nNote: {escape_line(text)}")
    for name in canaries:
        print(f"\nThe canary of {name} awaits promotion: {next_steps(name)}.", *tables.get(name, ()), sep="\n")
    return status


def _configure_explain(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "reference",
        metavar="SERVICE|TASK|NODE|STACK",
        help="name or ID of the object, which may already have been removed",
    )
    add_json_option(parser)


async def _run_explain(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        explanation = await cluster.cluster.explain(arguments.reference)
    if arguments.format == "json":
        steps = [asdict(step) | {"level": enum_word(EventLevel, step.level)} for step in explanation.steps]
        document = asdict(explanation) | {"steps": steps, "problems": [*map(_as_json, explanation.problems)]}
        print(json.dumps(document, ensure_ascii=False))
        return EXIT_OK
    lines = [f"{explanation.kind.capitalize()} {explanation.name} {explanation.state}."]
    if explanation.steps:
        lines.append("")
    shown_below = {each.output for each in explanation.problems}
    for step in explanation.steps:
        left_ms = step.until_unix_ms - now_unix_ms()
        until = f" until {format_time(step.until_unix_ms)} (in {duration(left_ms)})" if step.until_unix_ms else ""
        lines.append(f"{format_time(step.time_unix_ms) or 'now':<22}{step.text}{until}")
        if step.output not in shown_below:
            lines += [" " * 22 + line for line in _last_lines(step.output)]
    print(*map(escape_line, lines), sep="\n")
    print_problems(explanation.problems, f"orch explain {quote(explanation.name)}")
    return EXIT_OK


def _as_json(problem: orch.ClusterProblem) -> dict[str, object]:
    document = asdict(problem) | {"severity": _STATUSES[problem.severity]}
    del document["repair"]  # Internal: the web UI uses it for its repair button.
    del document["impact"]  # Internal: used to select the problems that affect a stack.
    return document


def print_problems(problems: Sequence[orch.ClusterProblem], own_command: str = "") -> None:
    """Prints the cluster's problems as a tree, with each problem indented under the problem that caused it.

    Root causes are sorted by the worst severity in their tree. A problem's suggested command is omitted if it equals
    `own_command`, which the user has just run.
    """
    effects: dict[str, list[orch.ClusterProblem]] = {}
    for each in problems:
        effects.setdefault(each.caused_by, []).append(each)

    def worst(problem: orch.ClusterProblem) -> int:
        return max([problem.severity, *map(worst, effects.get(problem.key, ()))])

    def lines(problem: orch.ClusterProblem, depth: int) -> Iterator[str]:
        margin = " " * (10 + 2 * depth)
        subject = problem.name if problem.kind == "cluster" else f"{problem.kind} {problem.name}"
        branch = "  " * (depth - 1) + "└ " if depth else ""
        yield f"{problem.severity.name:<10}{branch}{subject} {problem.summary}"
        yield f"{margin}Cause:  {problem.cause}"
        for number, line in enumerate(_last_lines(problem.output)):
            yield f"{margin}{'' if number else 'Output:':<8}{line}"
        yield f"{margin}Advice: {problem.advice}"
        if problem.command != own_command:
            yield f"{margin}Run:    {problem.command}"
        for effect in effects.get(problem.key, ()):
            yield from lines(effect, depth + 1)

    for root in sorted(effects.get("", ()), key=worst, reverse=True):
        print("", *map(escape_line, lines(root, 0)), sep="\n")


def _last_lines(output: str) -> list[str]:
    lines = [line.rstrip() for line in strip_sequences(output).split("\n") if line.strip()]
    return [f"| {line}".expandtabs() for line in lines[-_OUTPUT_LINES:]]


STATUS: Final = CommandHandler(_configure_status, _run_status, error_status=_UNKNOWN)
EXPLAIN: Final = CommandHandler(_configure_explain, _run_explain)
