"""Prints the findings of network checks, for ``orch doctor``, deploys and joins."""

from collections.abc import Iterable, Sequence
from contextlib import suppress

import orch
from orch_cli.errors import NEXT_LINE, format_error, note
from orch_cli.output.escaping import escape_line
from orch_model.status.diagnosis import Diagnosis
from orch_proto.objects_pb2 import NetworkProblem


def format_finding(names: Sequence[str], finding: Diagnosis | NetworkProblem, label: str) -> str:
    """Formats a finding about some nodes with its cause, advice and command, after a label such as "warning"."""
    nodes = ", ".join(names)
    what, why, advice = map(escape_line, (f"{nodes}: {finding.summary}", finding.cause, finding.advice))
    text = format_error(what, why, advice, label=label)
    if finding.command:
        where = "" if finding.subject == "routes" else f"on {nodes}, "
        text += NEXT_LINE + escape_line(f"{where}run: {finding.command}")
    return text


def warn_of_problems(problems: Iterable[NetworkProblem]) -> None:
    """Prints a warning for each network problem."""
    for each in problems:
        note(format_finding(each.node_names, each, "warning"))


class BlockedTrafficWarnings:
    """Warns of the closed ports of some services, and of the network problems that affect them, once for each problem.

    Args:
        cluster: the client.
        **where: selects the services, as in `Services.list`.
    """

    def __init__(self, cluster: orch.Client, **where: str | Iterable[str]) -> None:
        self._cluster = cluster
        self._where = where
        #: The node ID and the summary of each warning so far.
        self._shown: set[tuple[str, str]] = set()

    async def check(self) -> None:
        """Asks the nodes, and prints a warning for each new problem.

        Errors are ignored, because the warnings must not fail the deploy, and an older leader refuses the probe.
        """
        with suppress(orch.OrchError):
            for problem in await self._cluster.services.blocked_traffic(**self._where):
                keys = {(node_id, problem.summary) for node_id in problem.node_ids}
                if not keys <= self._shown:
                    self._shown |= keys
                    warn_of_problems([problem])
