"""Translates a service's mode into a Deployment, a DaemonSet, a Job or a CronJob."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from orch_compose.kubernetes.pods import pod_of
from orch_compose.kubernetes.storage import exclusive_claims
from orch_compose.kubernetes.translation import Table, Translation, compact, seconds, take, take_annotations
from orch_model.services.autoscale import cpu_basis
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import AutoscaleConfig, ServiceSpec

_CONCURRENCY: Final = {types.OVERLAP_SKIP: "Forbid", types.OVERLAP_QUEUE: "Forbid", types.OVERLAP_REPLACE: "Replace"}
#: What Kubernetes's cron lacks: the last day, the last or nth weekday, and 7 for Sunday.
_OWN_CRON: Final = re.compile(r"(?<![A-Z])L|#|7\S*$", re.IGNORECASE)
_LONGEST_SCALE_DOWN_DELAY_S: Final = 3600


def add_workload(out: Translation, members: Sequence[ServiceSpec], *, is_awaited: bool) -> list[str]:
    """Adds the objects for a pod, and returns its claims that only one node can mount.

    Args:
        out: the translation.
        members: the service, and then those that share its network.
        is_awaited: whether another service waits for it to complete.
    """
    spec = members[0]
    mode = spec.mode.WhichOneof("mode") or "replicated"
    name = out.name("service", spec.annotations.name)
    annotations = take_annotations(spec.annotations)
    cores = cpu_basis(spec.task)[0]  # before the resources are taken
    template = pod_of(out, members, is_global=mode == "global")
    claims = exclusive_claims(out, template["spec"].get("volumes", []))
    condition = spec.task.restart.condition
    # A Deployment would run such an application again and again.
    runs_once = condition == types.RESTART_CONDITION_NONE or (is_awaited and condition != types.RESTART_CONDITION_ANY)
    if mode.endswith("_job") or (runs_once and mode == "replicated"):
        job = _job(out, spec, template)
        if spec.schedule.cron:
            out.add("batch/v1", "CronJob", name, annotations, spec=_cron_job(out, spec, job))
        else:
            out.add("batch/v1", "Job", name, annotations, spec=job)
        return claims
    for member in members:
        if member.task.restart.condition == types.RESTART_CONDITION_ANY:
            take(member.task.restart, "condition")
    body = {"selector": {"matchLabels": template["metadata"]["labels"]}, "template": template}
    if mode == "global":
        take(spec.mode, "global")
        out.add("apps/v1", "DaemonSet", name, annotations, spec={"updateStrategy": _rolling_update(spec), **body})
        return claims
    replicas = take(spec.mode.replicated, "replicas")
    if spec.HasField("autoscale") and spec.autoscale.cpu_share:
        _add_autoscaler(out, spec.autoscale, name, cores)
        replicas = None  # Otherwise each `kubectl apply` would reset the count.
    strategy = {"type": "Recreate"} if claims else _rolling_update(spec)
    out.add("apps/v1", "Deployment", name, annotations, spec=compact(replicas=replicas, strategy=strategy, **body))
    if claims and replicas != 1:
        out.note(spec.annotations.name, f"only one node can mount {claims[0]}: keep the replicas on it")
    return claims


def _rolling_update(spec: ServiceSpec) -> Table:
    count = take(spec.update, "parallelism", defaults.UPDATE_PARALLELISM) or "100%"
    surges = take(spec.update, "order") == types.UPDATE_ORDER_START_FIRST
    if spec.update.failure_action == types.FAILURE_ACTION_PAUSE:  # A rollout stalls at a pod that is not ready.
        take(spec.update, "failure_action")
    return {
        "type": "RollingUpdate",
        "rollingUpdate": {"maxSurge": count if surges else 0, "maxUnavailable": 0 if surges else count},
    }


def _job(out: Translation, spec: ServiceSpec, template: Table) -> Table:
    job = spec.mode.replicated_job
    restart = spec.task.restart
    if spec.mode.HasField("global_job"):
        take(spec.mode, "global_job")
        out.note(spec.annotations.name, "the Job runs once, not on every node")
        completions = parallelism = 1
    elif spec.mode.HasField("replicated_job"):
        completions = take(job, "total_completions")
        parallelism = take(job, "max_concurrent", completions)
    else:
        completions = parallelism = take(spec.mode.replicated, "replicas")
    default = 0 if spec.schedule.cron else None  # A scheduled run is retried only on request.
    never_restarts = take(restart, "condition") == types.RESTART_CONDITION_NONE
    retries = 0 if never_restarts else take(restart, "max_attempts") or default
    template["spec"]["restartPolicy"] = "Never"
    return compact(completions=completions, parallelism=parallelism, backoffLimit=retries, template=template)


def _cron_job(out: Translation, spec: ServiceSpec, job: Table) -> Table:
    schedule = spec.schedule
    cron = take(schedule, "cron")
    overlap = take(schedule, "overlap")
    if _OWN_CRON.search(cron):
        out.note(spec.annotations.name, f"Kubernetes does not support L, # or weekday 7: rewrite the schedule {cron}")
    return compact(
        schedule=cron,
        timeZone=take(schedule, "time_zone", "Etc/UTC"),
        concurrencyPolicy=_CONCURRENCY[overlap],
        # Without a deadline, a run that was forbidden starts when the previous one ends.
        startingDeadlineSeconds=60 if overlap == types.OVERLAP_SKIP else None,
        jobTemplate={"spec": compact(activeDeadlineSeconds=seconds(take(schedule, "timeout_ms")) or None, **job)},
    )


def _add_autoscaler(out: Translation, autoscale: AutoscaleConfig, name: str, cores: float) -> None:
    """The target is an amount of CPU, because Kubernetes takes a percentage only of a reservation."""
    target = {"type": "AverageValue", "averageValue": f"{max(1, round(1000 * cores * take(autoscale, 'cpu_share')))}m"}
    delay_s = seconds(take(autoscale, "scale_down_delay_ms", defaults.AUTOSCALE_SCALE_DOWN_DELAY_MS))
    body = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name},
        "minReplicas": take(autoscale, "min_replicas"),
        "maxReplicas": take(autoscale, "max_replicas"),
        "metrics": [
            {"type": "ContainerResource", "containerResource": {"name": "cpu", "container": name, "target": target}}
        ],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": min(delay_s, _LONGEST_SCALE_DOWN_DELAY_S)}},
    }
    out.add("autoscaling/v2", "HorizontalPodAutoscaler", name, spec=body)
