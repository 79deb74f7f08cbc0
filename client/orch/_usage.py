"""Reads the time series of resource usage and of HTTP requests that each node records."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from operator import add
from typing import Final

from orch._connection.connection import Connection
from orch._node_calls import ask_nodes
from orch_model.usage import COLUMNS, REQUEST_COLUMNS, RESOLUTIONS, RESPONSE_BOUNDS_MS, request_columns, unpack
from orch_proto import defaults
from orch_proto.node_pb2 import NodeCall, NodeCallResult, UsageCall, UsageSeries
from orch_support.clock import now_unix_ms

#: The time that nodes are given to record a step after it has ended.
_SAMPLING_MS: Final = 1000


@dataclass(frozen=True)
class UsageCurve:
    """The CPU, memory and disk usage over time of a node, of a service's tasks on one node, or of one task.

    Each list has one value for each time step. A step without a reading has a `memory` of 0.
    """

    #: The node's ID.
    node_id: str
    #: Identifies the node, service or task, and has its latest reading. The lists below start at its ``first_step``.
    about: UsageSeries
    #: The average number of CPU cores used in each step.
    cpu: Sequence[float]
    #: The number of CPU cores used in the busiest 10 seconds of each step.
    cpu_peak: Sequence[float]
    #: The peak memory usage of each step in bytes, without the cache that the kernel can reclaim.
    memory: Sequence[float]
    #: For a node, the bytes in use on the disk of its state directory.
    disk: Sequence[float]


@dataclass(frozen=True)
class Usage:
    """The resource usage of nodes over a period, as time series with steps of equal length."""

    #: When the first step starts.
    since_unix_ms: int
    #: The length of a step.
    step_ms: int
    #: The number of steps.
    steps: int
    #: The total usage of each node, by node ID.
    nodes: dict[str, UsageCurve] = field(default_factory=dict)
    #: The size of each node's disk, by node ID.
    disk_size_bytes: dict[str, int] = field(default_factory=dict)
    #: The curves of services or tasks, if they were requested.
    curves: list[UsageCurve] = field(default_factory=list)
    #: The error of each node that returned no data, by host name. Nodes that are down are not asked.
    errors: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class RequestCounts:
    """The requests to a service's routes over a period, in steps of equal length, summed over the ingress nodes."""

    #: When the first step starts.
    since_unix_ms: int
    #: When the counts end. The last step may be incomplete.
    until_unix_ms: int
    #: The length of a step.
    step_ms: int
    #: The number of requests that ended in each step.
    requests: Sequence[float]
    #: The number of requests that failed in each step.
    failures: Sequence[float]
    #: A histogram of response times. It maps each bucket's upper bound in milliseconds to the number of responses in
    #: that bucket in each step.
    responses: dict[float, Sequence[float]]
    #: The error of each node that returned no data, by host name. Nodes that are down are not asked.
    errors: dict[str, str]

    def response_ms(self, step: int, share: float) -> float | None:
        """Estimates a quantile of the response times in one step, in milliseconds.

        `share` is the quantile, such as 0.5 for the median, and a response time lasts until the response begins. As in
        Prometheus, the estimate is interpolated within a bucket, and capped at the last finite bound. The result is
        None if the step has no responses.
        """
        rank = share * sum(counts[step] for counts in self.responses.values())
        lower = 0.0
        for upper, counts in self.responses.items():
            if counts[step] and rank <= counts[step]:
                return lower if math.isinf(upper) else lower + (upper - lower) * rank / counts[step]
            rank -= counts[step]
            lower = upper
        return None


def _fit_steps(call: UsageCall, span_ms: int) -> int:
    """Sets the start, step length and step count of `call` to cover the last `span_ms` in at most `call.steps` steps.

    Returns:
        The time up to which the nodes have recorded data, in Unix milliseconds.
    """
    span_ms = min(max(span_ms, 1), defaults.USAGE_HOURLY_KEPT_MS)
    unit_ms = next(step_ms for step_ms, kept_ms in RESOLUTIONS if span_ms <= kept_ms)
    call.step_ms = math.ceil(span_ms / (max(call.steps, 1) * unit_ms)) * unit_ms
    call.steps = min(call.steps, math.ceil(span_ms / call.step_ms))
    recorded_until = (now_unix_ms() - _SAMPLING_MS) // defaults.USAGE_FINE_STEP_MS * defaults.USAGE_FINE_STEP_MS
    call.since_unix_ms = math.ceil(recorded_until / unit_ms) * unit_ms - call.steps * call.step_ms
    return recorded_until


async def read_requests(connection: Connection, call: UsageCall, span_ms: int) -> RequestCounts:
    """Returns a service's request counts for the last `span_ms`, summed over the ingress nodes."""
    until_unix_ms = _fit_steps(call, span_ms)
    totals = [[0.0] * call.steps for _ in range(REQUEST_COLUMNS)]
    errors = {}
    for response in await ask_nodes(connection, NodeCall(usage=call), "read the history of requests", ""):
        try:
            _add_requests(totals, response.result)
        except ValueError as error:
            errors[response.node_hostname] = str(error)
    requests, failures, *buckets = totals
    responses: dict[float, Sequence[float]] = dict(zip(RESPONSE_BOUNDS_MS, buckets, strict=True))
    return RequestCounts(call.since_unix_ms, until_unix_ms, call.step_ms, requests, failures, responses, errors)


def _add_requests(totals: list[list[float]], result: NodeCallResult) -> None:
    """Adds one node's request counts to `totals`, which has a list of per-step values for each counter.

    Raises:
        ValueError: the node returned an error, or its data does not fit the period.
    """
    if result.HasField("error"):
        raise ValueError(result.error.message)
    if not result.usage.series:
        return
    series = result.usage.series[0]
    columns = request_columns(series)
    part = slice(series.first_step, series.first_step + len(columns[0]))
    if part.stop > len(totals[0]):
        raise ValueError("the figures do not fit the period")
    for total, column in zip(totals, columns, strict=True):
        total[part] = map(add, total[part], column, strict=True)


async def read_usage(
    connection: Connection, call: UsageCall, span_ms: int, node: str, among: Collection[str] | None = None
) -> Usage:
    """Returns the resource usage of the last `span_ms`, from `node` or from all ready nodes."""
    _fit_steps(call, span_ms)
    usage = Usage(call.since_unix_ms, call.step_ms, call.steps)
    for response in await ask_nodes(connection, NodeCall(usage=call), "read the history of usage", node, among=among):
        result = response.result.usage
        if response.result.HasField("error"):
            usage.errors[response.node_hostname] = response.result.error.message
            continue
        try:
            whole, *parts = (_curve(response.node_id, series, call.steps) for series in (result.node, *result.series))
        except ValueError as error:
            usage.errors[response.node_hostname] = str(error)
            continue
        usage.nodes[response.node_id] = whole
        usage.disk_size_bytes[response.node_id] = result.disk_size_bytes
        usage.curves.extend(parts)
    return usage


def _curve(node_id: str, series: UsageSeries, steps: int) -> UsageCurve:
    packed = [getattr(series, name) for name in COLUMNS]
    columns = [unpack(data) if data else () for data in packed]
    if series.first_step + max(map(len, columns)) > steps:
        raise ValueError("the figures do not fit the period")
    return UsageCurve(node_id, series, *columns)
