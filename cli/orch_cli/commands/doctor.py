"""``orch doctor``: examines etcd, the network between nodes and the routes, and reports problems."""

import argparse
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_ERROR, EXIT_OK, CliError
from orch_cli.handler import CommandHandler
from orch_cli.output.datastore import endpoint_lines, members_summary
from orch_cli.output.network_problems import format_finding
from orch_cli.output.objects import add_json_option, print_json, to_json
from orch_cli.output.units import format_time
from orch_model.ingress.listing import service_routes
from orch_model.status.diagnosis import Diagnosis, btrfs_notes, etcd_problems, known_route_problems, subnet_clashes
from orch_model.status.host_problems import account_problems
from orch_model.status.network_problems import diagnose
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_support.text import counted, natural_key


@dataclass(slots=True)
class _Report:
    findings: list[Diagnosis] = field(default_factory=list)
    #: One phrase for each check that ran, such as "etcd examined". They form the summary in the last line.
    examined: list[str] = field(default_factory=list)
    #: The measurements as lines of text. `document` has the measurements for JSON output.
    lines: list[str] = field(default_factory=list)
    document: dict[str, object] = field(default_factory=dict)


async def _run(arguments: argparse.Namespace, *, etcd: bool, network: bool, routes: bool = False) -> int:
    report = _Report()
    async with connect(arguments) as cluster:
        if etcd:
            info = await cluster.cluster.info(all_managers=True)
            if info.HasField("datastore"):
                _add_etcd(report, info)
                # Skip the network test without a leader, because only the leader can call the nodes.
                network = network and bool(info.leader_node_id)
            elif not network and info.datastore_type == "etcd":
                raise CliError("cannot examine etcd", "only administrators may", "ask one to run this command")
            elif not network:
                raise CliError(
                    "cannot examine etcd", "this cluster uses the embedded datastore", "see orch cluster info"
                )
        if network:
            await _add_network(report, cluster)
        if routes:
            snapshot = await cluster.cluster.snapshot()
            _add_routes(report, snapshot)
            report.findings += [*account_problems(snapshot), *btrfs_notes(snapshot)]
    problems = sum(not finding.is_note for finding in report.findings)
    if arguments.format == "json":
        document = {"ok": not problems, **report.document, "findings": [_as_json(each) for each in report.findings]}
        print_json(document)
    else:
        _print_text(report, problems)
    return EXIT_ERROR if problems else EXIT_OK


def _add_etcd(report: _Report, info: ClusterInfoResponse) -> None:
    datastore = info.datastore
    report.findings += etcd_problems(datastore)
    report.examined.append("etcd examined")
    report.lines += [*endpoint_lines(datastore), "", f"etcd members: {members_summary(datastore)}"]
    if datastore.certificate_expiry_unix_ms:
        report.lines.append(f"Client certificate: valid until {format_time(datastore.certificate_expiry_unix_ms)}")
    report.lines.append("")
    report.document["datastore"] = {key: value for key, value in to_json(datastore).items() if key != "findings"}


async def _add_network(report: _Report, cluster: orch.Client) -> None:
    examination = await cluster.nodes.examine_network()
    report.findings += subnet_clashes(await cluster.networks.list(), await cluster.nodes.list())
    report.findings += diagnose(examination)
    names = sorted((node.hostname for node in examination.nodes), key=natural_key)
    paths = sum(len(result.probes) for result in examination.probed.values())
    report.examined.append(f"{counted(len(names), 'node')} examined, {paths} paths tested")
    report.document |= {"nodes": names, "paths": paths}


def _add_routes(report: _Report, snapshot: orch.Snapshot) -> None:
    report.findings += known_route_problems(snapshot)
    if routes := service_routes(snapshot.services.values()):
        report.examined.append(f"{counted(len(routes), 'route')} checked")


def _as_json(finding: Diagnosis) -> dict[str, object]:
    return {
        "subject": finding.subject,
        "nodes": finding.names,
        "what": finding.summary,
        "why": finding.cause,
        "advice": finding.advice,
        "command": finding.command,
        "note": finding.is_note,
    }


def _print_text(report: _Report, problems: int) -> None:
    for line in report.lines:
        print(line)
    for finding in report.findings:
        label = "note" if finding.is_note else "problem"
        print(format_finding(finding.names, finding, label))
    summary = counted(problems, "problem") if problems else "no problems found"
    print(f"{', '.join(report.examined)}: {summary}")


ALL: Final = CommandHandler(add_json_option, partial(_run, etcd=True, network=True, routes=True))
ETCD: Final = CommandHandler(add_json_option, partial(_run, etcd=True, network=False))
NETWORK: Final = CommandHandler(add_json_option, partial(_run, etcd=False, network=True))
