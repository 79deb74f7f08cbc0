"""``orch doctor network``: tests the network between nodes and reports problems."""

from __future__ import annotations

import argparse
import json
import time
import uuid
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Final

from orch_cli.connection import calling, control
from orch_cli.doctor.diagnosis import Examination, Finding, diagnose
from orch_cli.doctor.subnets import subnet_clashes
from orch_cli.errors import EXIT_ERROR, EXIT_OK, CliError, format_error
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import natural_key
from orch_cli.queries import fetch
from orch_model.nodes import node_problems
from orch_proto import defaults, node_pb2
from orch_proto.control_pb2 import CallNodesRequest
from orch_proto.node_pb2 import ExaminationStep, ExaminedNode, NetworkExamineCall, NodeCall, NodeCallResult
from orch_proto.objects_pb2 import Cluster, Network, Node, NodeState
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, OBJECT_KIND_NETWORK, OBJECT_KIND_NODE

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format")


async def _run(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        examination = await examine(stub)
        clashes = await _subnet_clashes(stub)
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


async def _subnet_clashes(stub: ControlAsyncStub) -> list[Finding]:

    networks = [each for each in await fetch(stub, OBJECT_KIND_NETWORK) if isinstance(each, Network)]
    return subnet_clashes(networks, [each for each in await fetch(stub, OBJECT_KIND_NODE) if isinstance(each, Node)])


def _print_text(findings: Sequence[Finding], nodes: int, paths: int) -> None:
    for finding in findings:
        names = ", ".join(finding.nodes)
        text = format_error(f"{names}: {finding.what}", finding.why, finding.advice)
        print(text.replace("orch: ", "note: " if finding.note else "problem: ", 1))
    problems = sum(not finding.note for finding in findings)
    verdict = {0: "no problems found", 1: "1 problem"}.get(problems, f"{problems} problems")
    print(f"{nodes} node{'s' * (nodes != 1)} examined, {paths} paths tested: {verdict}")


async def examine(stub: ControlAsyncStub) -> Examination:
    """Runs local checks and peer probes on all reachable nodes. This takes a few seconds.

    Raises:
        CliError: no node responds.
    """
    members = [node for node in await fetch(stub, OBJECT_KIND_NODE) if isinstance(node, Node)]
    nodes = [
        node_pb2.ExaminedNode(
            node_id=node.id,
            hostname=node.description.hostname,
            data_path_address=node.description.data_path_address,
            answers=node.status.state == NodeState.NODE_STATE_READY,
            manager_address=node.manager.address,
        )
        for node in members
    ]
    nodes.sort(key=lambda node: node.node_id)
    (cluster,) = await fetch(stub, OBJECT_KIND_CLUSTER)
    assert isinstance(cluster, Cluster)
    found = Examination(nodes, data_path_port=cluster.spec.network.data_path_port or defaults.DATA_PATH_PORT)
    found.unhealthy = {node.id: problems for node in members if (problems := node_problems(node))}
    identifier = uuid.uuid4().hex
    opened = await _step(stub, identifier, node_pb2.EXAMINATION_STEP_OPEN, nodes, found.data_path_port)
    try:
        for node in nodes:
            response = opened.get(node.node_id)
            if response is None or response.error.code == "UNAVAILABLE":
                node.answers = False
            elif response.HasField("error"):
                found.refused[node.node_id] = " ".join(response.error.message.split())
            else:
                found.opened[node.node_id] = response.network_examine
        if not found.opened and not found.refused:
            advice = f"check `orch node ls`; nodes must reach the managers on port {defaults.MANAGER_PORT}/tcp"
            raise CliError("cannot examine the network", "no node responds to the manager", advice)
        probed = await _step(stub, identifier, node_pb2.EXAMINATION_STEP_PROBE, nodes)
        found.probed = {
            node_id: response.network_examine
            for node_id, response in probed.items()
            if response.HasField("network_examine")
        }
    finally:
        started = time.monotonic()
        closed = await _step(stub, identifier, node_pb2.EXAMINATION_STEP_CLOSE, ())
        found.clocks_took_ms = round((time.monotonic() - started) * 1000)
    found.clocks = {
        node_id: response.network_examine.clock_unix_ms
        for node_id, response in closed.items()
        if response.HasField("network_examine")
    }
    return found


async def _step(
    stub: ControlAsyncStub,
    identifier: str,
    step: ExaminationStep.ValueType,
    nodes: Sequence[ExaminedNode],
    data_path_port: int = 0,
) -> dict[str, NodeCallResult]:
    """Runs one step on every ready node and returns the results by node ID."""
    call = NetworkExamineCall(examination_id=identifier, step=step, nodes=nodes, data_path_port=data_path_port)
    with calling("examine the network"):
        reply = await stub.CallNodes(
            CallNodesRequest(call=NodeCall(network_examine=call)), timeout=defaults.NODE_CALL_TIMEOUT_MS / 1000 + 5
        )
    return {response.node_id: response.result for response in reply.answers}


NETWORK: Final = CommandHandler(_configure, _run)
