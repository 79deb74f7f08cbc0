"""Parses ``x-orch.schedule``."""

from __future__ import annotations

from typing import Final

from orch_compose.syntax.nodes import MapNode
from orch_compose.syntax.view import MappingView
from orch_model.services.cron import schedule_problems
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import OVERLAP_QUEUE, OVERLAP_REPLACE, OVERLAP_SKIP, RESTART_CONDITION_NONE

_OVERLAPS: Final = {"skip": OVERLAP_SKIP, "queue": OVERLAP_QUEUE, "replace": OVERLAP_REPLACE}


def read_schedule(service: MappingView, spec: ServiceSpec) -> None:
    """Sets the schedule of a spec that has its mode and restart policy."""
    extension, schedule = service.view("x-orch"), spec.schedule
    if not extension.has("schedule"):
        return
    view = extension.view("schedule")
    is_table = isinstance(extension.get("schedule"), MapNode)
    schedule.cron = (view.text("cron") if is_table else extension.text("schedule")) or ""
    schedule.time_zone = view.text("time_zone") or ""
    schedule.overlap = _OVERLAPS[view.choice("overlap", tuple(_OVERLAPS)) or "skip"]
    schedule.timeout_ms = view.duration_ms("timeout") or 0
    for key, problem in schedule_problems(spec):
        owner, name = (view, key) if view.has(key) else (extension, "schedule")
        owner.error(name, problem)
    policy, deploy = spec.task.restart, service.view("deploy")
    if deploy.has("restart_policy") and policy.condition != RESTART_CONDITION_NONE and not policy.max_attempts:
        deploy.warn("restart_policy", "it has no effect", "a scheduled job has no endless retries", "add max_attempts")
