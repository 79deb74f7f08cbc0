"""Builds the notices in a log stream that tell the user about missing lines.

Lines may be missing because a node does not answer, or because they have expired.
"""

import re
import time
from collections import Counter
from collections.abc import Iterable
from typing import Final

from orch_manager.logs.targets import LogTargets
from orch_manager.state.queries import name_of
from orch_model.log_losses import asks_for_history
from orch_proto import defaults
from orch_proto.node_pb2 import LOG_NOTICE_EXPIRED, LogLine, LogNotice, LogsOptions, LogSummary
from orch_proto.objects_pb2 import NODE_STATE_READY, Node
from orch_rpc.errors import NotFound
from orch_support.text import first_few

#: The service names that are accepted from a node. With other characters, a name could imitate the prefix of another
#: node's log line.
PLAIN_NAME: Final = re.compile(rf"[\w.-]{{0,{defaults.CONTAINER_NAME_LENGTH}}}", re.ASCII)


def node_notice(kind: LogNotice.ValueType, node: Node, problem: str) -> LogLine:
    """Returns a notice for the log stream that reads "logs of node NAME", followed by `problem`."""
    name = node.description.hostname or node.id
    text = f"logs of node {name} {problem}"
    return LogLine(notice=kind, node_id=node.id, node_hostname=name, stream="orch", line=text.encode())


def may_have_logs(node: Node, targets: LogTargets, options: LogsOptions, now_ms: int) -> bool:
    """Returns whether a node that has none of the current tasks should be asked for logs of earlier tasks.

    A ready node is always asked. A node that is down is skipped if it went down before the period that the request
    covers.
    """
    if node.status.state == NODE_STATE_READY:
        return True
    created_ms = 0 if targets.unknown else min(targets.created_unix_ms, default=0)
    return node.status.since_unix_ms >= (options.since_unix_ms or max(created_ms, now_ms - defaults.LOG_KEEP_MS))


class Summaries:
    """Combines the summaries that nodes send for a logs request, so that the client gets each notice once.

    A node's summary says which of the request's selectors have matched, and which services have expired lines.
    """

    def __init__(self, targets: LogTargets, options: LogsOptions, node_ids: Iterable[str], now_ms: int) -> None:
        self._targets = targets
        self._options = options
        self._now_ms = now_ms
        self._awaited = set(node_ids)
        self._silent: list[str] = []
        self._matched: set[int] = set()
        self._expired_ms = Counter[str]()

    def add(self, node: Node, summary: LogSummary | None) -> None:
        """Records a node's summary, or None if the call to the node has failed.

        Only the first answer of each node counts.
        """
        if node.id not in self._awaited:
            return
        self._awaited.remove(node.id)
        if summary is None:
            self._silent.append(name_of(node))
            return
        self._matched.update(summary.matched)
        if asks_for_history(self._options):
            for each in summary.expired:
                self.add_expiry(each.service_name, min(each.until_unix_ms, self._now_ms))

    def add_expiry(self, service_name: str, until_ms: int) -> None:
        """Records a node's report that the log lines of a service have expired up to the Unix time `until_ms`."""
        is_news = until_ms > max(self._options.since_unix_ms, self._expired_ms[service_name])
        if is_news and PLAIN_NAME.fullmatch(service_name):
            self._expired_ms[service_name] = until_ms
        # Limit the table, because a compromised node can invent any number of names.
        if len(self._expired_ms) > 2 * defaults.LOG_EXPIRY_NOTICES:
            self._expired_ms = Counter(dict(self._expired_ms.most_common(defaults.LOG_EXPIRY_NOTICES)))

    def take(self) -> list[LogLine]:
        """Returns and clears the pending notices about expired log lines.

        The list is empty until all nodes have answered or failed.

        Raises:
            NotFound: neither the cluster's state nor any node knows one of the request's targets.
        """
        if self._awaited:
            return []
        for positions, error in self._targets.unknown:
            if self._matched.isdisjoint(positions):
                why, advice = error.why, error.advice
                if self._silent:
                    why += f"; these nodes may have its logs, but do not answer: {first_few(sorted(self._silent), 5)}"
                    advice = "check the name, or try again when they are back: orch node ls"
                raise NotFound(error.what, why, advice, denial=error.denial)
        expired = sorted(self._expired_ms.most_common(defaults.LOG_EXPIRY_NOTICES))
        self._expired_ms.clear()
        return [_expiry_notice(name, until_ms) for name, until_ms in expired]


def _expiry_notice(service_name: str, until_ms: int) -> LogLine:
    # The time is rounded up, so that passing it to --since gives logs without a gap.
    when = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(until_ms // 1000 + 1))
    text = f"some lines of {service_name} from before {when} have expired"
    return LogLine(
        notice=LOG_NOTICE_EXPIRED,
        service_name=service_name,
        expired_until_unix_ms=until_ms,
        stream="orch",
        line=text.encode(),
    )
