"""The web UI's calls for the CPU, memory and disk usage of nodes, stacks, services and tasks.

The nodes are polled only while a browser tab wants the figures, and only once for all tabs of a feed.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from operator import add
from typing import Final

from orch import InvalidArgument, NotFound, OrchError, Usage, UsageCurve
from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_gateway.web.feed import Feed, encode
from orch_gateway.web.rows import slowdown
from orch_model.enums import enum_word
from orch_model.services.task_counts import is_on_node
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_proto.types_pb2 import FAILURE_REASON_OOM, FailureReason
from orch_support.clock import now_unix_ms

_PERIOD_MS: Final = defaults.USAGE_FINE_STEP_MS
#: Each polling round starts this long after the nodes have taken their samples.
_LAG_MS: Final = 1100
#: How long to wait for slow nodes: briefly for a tab's first figures, and longer for later ones.
_FIRST_WAIT_MS: Final = 300
_WAIT_MS: Final = 2000
_LANES: Final = 10
_LINES: Final = 200
CHART_STEPS: Final = 180
_HOUR_MS: Final = 3_600_000
#: The chart of a new object spans at least two of these periods, and grows by one period at a time.
_GROWTH_MS: Final = 300_000

#: A function that reads figures. It takes the feed, an object's ID, the time span and the timeout for slow nodes, both
#: in ms.
type _Reader = Callable[[Feed, str, int, int], Awaitable[Json]]


async def poll(
    feed: Feed, reader: _Reader, object_id: str = "", span_ms: int = 0, *, asks_all: bool = False
) -> AsyncGenerator[Json | str]:
    """Calls `reader` once per polling round, and yields each result as JSON. Tabs share the results.

    An `OrchError` is yielded as an ``error`` object, and polling continues. Set `asks_all` if the reader queries all
    nodes, which makes the rounds longer in a large cluster.
    """

    async def read(wait_ms: int) -> tuple[str, bool]:
        try:
            answer = await reader(feed, object_id, span_ms, wait_ms)
        except OrchError as error:
            answer = {"error": {"what": error.what, "why": error.why, "advice": error.advice}}
        return encode(answer), not answer.get("silent")

    wait_ms = _FIRST_WAIT_MS
    while True:
        period_ms = _PERIOD_MS * (slowdown(feed.snapshot()) if asks_all else 1)
        round_number = (now_unix_ms() - _LAG_MS) // period_ms
        key = (reader, object_id, span_ms, wait_ms)
        answer, is_complete = await feed.reads.result(key, round_number, partial(read, wait_ms))
        yield answer
        # If a node missed the short first timeout, read again at once with the longer timeout.
        if is_complete or wait_ms == _WAIT_MS:
            next_round_ms = (round_number + 1) * period_ms + _LAG_MS + 1
            await asyncio.sleep(min(next_round_ms - now_unix_ms(), period_ms) / 1000)
        wait_ms = _WAIT_MS


def _sum(usage: Usage, curves: Sequence[UsageCurve], column: str) -> list[float]:
    total = [0.0] * usage.steps
    for curve in curves:
        values = getattr(curve, column)
        first = curve.about.first_step
        total[first : first + len(values)] = map(add, total[first:], values, strict=False)
    return total


def _by_service(usage: Usage) -> dict[str, list[UsageCurve]]:
    grouped: dict[str, list[UsageCurve]] = {}
    for curve in usage.curves:
        grouped.setdefault(curve.about.service_id, []).append(curve)
    return grouped


def _latest(curve: UsageCurve) -> Json:
    return {"cpu": round(curve.about.latest.cpu, 3), "memory": int(curve.about.latest.memory_bytes)}


async def _read_overview(feed: Feed, _id: str, span_ms: int, wait_ms: int) -> Json:
    usage = await feed.client.nodes.usage(span_ms, steps=30, by="service", only_cpu=True, wait_ms=wait_ms)
    known = (await feed.wait_loaded()).services_and_containers
    nodes = {
        key: _latest(curve) | {"disk": int(curve.about.latest.disk_bytes), "diskSize": usage.disk_size_bytes[key]}
        for key, curve in usage.nodes.items()
        if curve.about.HasField("latest")
    }
    services = {
        key: {
            "cpu": [round(value, 3) for value in _sum(usage, curves, "cpu")],
            "memory": int(max(curve.about.latest.memory_bytes for curve in curves)),
        }
        for key, curves in _by_service(usage).items()
        if key in known
    }
    return {"nodes": nodes, "services": services, "silent": sorted(usage.errors)}


async def _read_tasks(feed: Feed, service_id: str, _span_ms: int, wait_ms: int) -> Json:
    among = {task.node_id for task in feed.snapshot().groups.get(service_id, {}).values() if is_on_node(task)}
    usage = await feed.client.nodes.usage(steps=0, by="task", among=among, service_id=service_id, wait_ms=wait_ms)
    tasks = {curve.about.task_id: _latest(curve) for curve in usage.curves if curve.about.HasField("latest")}
    return {"tasks": tasks, "silent": sorted(usage.errors)}


def _line(first: int, cpu: Sequence[float], memory: Sequence[float], **more: object) -> Json:
    return {"first": first, "cpu": [round(value, 3) for value in cpu], "memory": list(map(int, memory)), **more}


def _chart(usage: Usage, lines: list[Json]) -> Json:
    period = {"since": usage.since_unix_ms, "step": usage.step_ms, "steps": usage.steps}
    return {**period, "lines": lines, "silent": sorted(usage.errors)}


def clamp_to_age(span_ms: int, item: Node | Service | Stack | None) -> int:
    """Returns a chart's time span, shortened to about the age of an object that was created recently.

    Otherwise its curves would be squeezed against the chart's right edge.
    """
    age_ms = now_unix_ms() - (item.meta.created_at_unix_ms if item else 0)
    return min(span_ms, max(age_ms // _GROWTH_MS + 1, 2) * _GROWTH_MS)


async def _read_node(feed: Feed, node_id: str, span_ms: int, wait_ms: int) -> Json:
    span_ms = clamp_to_age(span_ms, feed.snapshot().nodes.get(node_id))
    usage = await feed.client.nodes.usage(span_ms, steps=CHART_STEPS, node=node_id, wait_ms=wait_ms)
    lines = [
        _line(curve.about.first_step, curve.cpu_peak, curve.memory, disk=list(map(int, curve.disk)))
        for curve in usage.nodes.values()
    ]
    return _chart(usage, lines) | {"diskSize": usage.disk_size_bytes.get(node_id)}


async def _read_stack(feed: Feed, stack_id: str, span_ms: int, wait_ms: int) -> Json:
    span_ms = clamp_to_age(span_ms, feed.snapshot().stacks.get(stack_id))
    usage = await feed.client.nodes.usage(
        span_ms, steps=CHART_STEPS // 2, by="service", stack_id=stack_id, wait_ms=wait_ms
    )
    known = feed.snapshot().services
    lines = [
        _line(0, _sum(usage, curves, "cpu"), _sum(usage, curves, "memory"), service=key)
        for key, curves in _by_service(usage).items()
        if key in known and known[key].stack_id == stack_id
    ]
    return _chart(usage, lines)


async def _read_service(feed: Feed, service_id: str, span_ms: int, wait_ms: int) -> Json:
    """Returns the data for a service's usage chart, with a CPU and memory line for each task.

    Tasks are grouped into *lanes*: one for each slot, or for each node of a global service. Only a few lanes are shown,
    and those with the most failures come first.
    """
    span_ms = clamp_to_age(span_ms, feed.snapshot().services.get(service_id))
    failures: Counter[int | str] = Counter()
    for task in feed.snapshot().tasks_by_service.get(service_id, ()):
        failures[task.slot or task.node_id] += bool(task.status.reason)
    # The padding sorts slot 2 before slot 10.
    lanes = sorted(failures, key=lambda lane: (-failures[lane], str(lane).zfill(12)))[:_LANES]
    slots = [lane for lane in lanes if isinstance(lane, int)] if len(failures) > _LANES else []
    usage = await feed.client.nodes.usage(
        span_ms, steps=CHART_STEPS, by="task", service_id=service_id, slots=slots, wait_ms=wait_ms
    )
    curves = sorted(usage.curves, key=lambda curve: (curve.about.until_unix_ms, curve.about.since_unix_ms))
    if len(failures) <= _LANES:  # there is room for slots that no longer exist
        recent = [_lane(curve) for curve in reversed(curves)]
        lanes = list(dict.fromkeys(lanes + recent))[:_LANES]
    shown = [curve for curve in curves if _lane(curve) in lanes][-_LINES:]
    lines = list(map(_task_line, shown))
    first_ms = min((curve.about.since_unix_ms for curve in shown), default=now_unix_ms())
    if span_ms > _HOUR_MS and first_ms > usage.since_unix_ms:
        lines += await _earlier_total(feed, service_id, span_ms, wait_ms, first_ms)
    return _chart(usage, lines) | {"lanes": lanes, "hidden": max(len(failures) - _LANES, 0)}


async def _earlier_total(feed: Feed, service_id: str, span_ms: int, wait_ms: int, first_ms: int) -> list[Json]:
    """Returns a line with a service's total usage until `first_ms`, when the chart's first task started, if any.

    A service that is often released, or a scheduled job, has more tasks in a week than a node keeps or a chart can
    show. Its total is always kept.
    """
    usage = await feed.client.nodes.usage(
        span_ms, steps=CHART_STEPS, by="service", service_id=service_id, wait_ms=wait_ms
    )
    steps = max(first_ms - usage.since_unix_ms, 0) // usage.step_ms
    cpu, memory = (_sum(usage, usage.curves, column)[:steps] for column in ("cpu_peak", "memory"))
    return [_line(0, cpu, memory, isTotal=True)] if any(memory) else []


def _lane(curve: UsageCurve) -> int | str:
    return curve.about.slot or curve.node_id


def _task_line(curve: UsageCurve) -> Json:
    about, cpu = curve.about, curve.cpu_peak
    if about.failure and cpu and not cpu[-1]:
        cpu = cpu[:-1]  # the step in which the task failed may have no reading
    failure = "out of memory" if about.failure == FAILURE_REASON_OOM else enum_word(FailureReason, about.failure)
    return _line(about.first_step, cpu, curve.memory, task=about.task_id, slot=about.slot) | {
        "node": curve.node_id,
        "started": about.since_unix_ms,
        "ended": about.until_unix_ms,
        "failure": failure.replace("_", " ") if about.failure else "",
    }


def chart_span_ms(call: Call) -> int:
    """Returns the time span, in milliseconds, of the chart that a call asks for with `hours`."""
    if (hours := call.integer("hours")) not in (1, 6, 24, 168):
        raise InvalidArgument("invalid request", "a chart shows 1, 6, 24 or 168 hours")
    return hours * _HOUR_MS


async def visible_id(call: Call, kind: str) -> str:
    """Returns the call's `id` argument, after checking that the user can see that node, stack or service.

    Raises:
        NotFound: the user's feed has no such object.
    """
    snapshot = await call.feed.wait_loaded()
    known = {"node": snapshot.nodes, "stack": snapshot.stacks, "service": snapshot.services_and_containers}
    if (object_id := call.text("id")) not in known[kind]:
        raise NotFound("cannot show the usage", f"there is no such {kind}")
    return object_id


async def _overview(call: Call) -> AsyncGenerator[Json | str]:
    async for answer in poll(call.feed, _read_overview, span_ms=_HOUR_MS // 2, asks_all=True):
        yield answer


async def _tasks(call: Call) -> AsyncGenerator[Json | str]:
    async for answer in poll(call.feed, _read_tasks, await visible_id(call, "service")):
        yield answer


async def _history(call: Call) -> AsyncGenerator[Json | str]:
    kind = call.text("kind")
    reader = {"node": _read_node, "service": _read_service, "stack": _read_stack}.get(kind)
    if reader is None:
        raise InvalidArgument("invalid request", "a chart shows a node, a service or a stack")
    async for answer in poll(
        call.feed, reader, await visible_id(call, kind), chart_span_ms(call), asks_all=kind != "node"
    ):
        yield answer


ROUTES: Final = (Route("usage", _overview), Route("usage.tasks", _tasks), Route("usage.chart", _history))
