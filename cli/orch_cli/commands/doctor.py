"""``orch doctor network``: tests the network between nodes and reports problems."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from orch_cli.connection import connect
from orch_cli.doctor.diagnosis import Finding, diagnose
from orch_cli.doctor.subnets import subnet_clashes
from orch_cli.errors import EXIT_ERROR, EXIT_OK, format_error
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import natural_key


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format")


async def _run(arguments: argparse.Namespace) -> int:

    async with connect(arguments) as cluster:
        examination = await cluster.nodes.examine_network()
        clashes = subnet_clashes(await cluster.networks.list(), await cluster.nodes.list())
    findings = [*clashes, *diagnose(examination)]
    problems = [finding for finding in findings if not finding.note]
    paths = sum(len(result.probes) for result in examination.probed.values())
    if arguments.format == "json":
        names = sorted((node.hostname for node in examination.nodes), key=natural_key)
        report = {"ok": not problems, "nodes": names, "ways": paths, "findings": [asdict(each) for each in findings]}
        print(json.dumps(report, indent=4, ensure_ascii=False))
    else:
        _print_text(findings, len(examination.nodes), paths)
    return EXIT_ERROR if problems else EXIT_OK


def _print_text(findings: Sequence[Finding], nodes: int, paths: int) -> None:
    for finding in findings:
        names = ", ".join(finding.nodes)
        text = format_error(f"{names}: {finding.what}", finding.why, finding.advice)
        print(text.replace("orch: ", "note: " if finding.note else "problem: ", 1))
    problems = sum(not finding.note for finding in findings)
    verdict = {0: "no problems found", 1: "1 problem"}.get(problems, f"{problems} problems")
    print(f"{nodes} node{'s' * (nodes != 1)} examined, {paths} paths tested: {verdict}")


NETWORK: Final = CommandHandler(_configure, _run)
