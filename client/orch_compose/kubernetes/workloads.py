"""Translates a service's mode into a Deployment, a DaemonSet, a Job or a CronJob."""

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
#: Matches the cron syntax that orch has and Kubernetes lacks: the last day (L), the last or nth weekday (L, #), and 7
#: for Sunday.
_OWN_CRON: Final = re.compile(r"(?<![A-Z])L|#|7\S*$", re.IGNORECASE)
_LONGEST_SCALE_DOWN_DELAY_S: Final = 3600


def add_workload(out: Translation, members: Sequence[ServiceSpec], *, is_awaited: bool) -> list[str]:
    """Adds the Deployment, DaemonSet, Job or CronJob for a pod, together with the other objects that the pod needs.

    Args:
        out: the translation that receives the objects.
        members: the pod's main service, followed by its sidecars.
        is_awaited: whether another service's ``depends_on`` waits for the main service to complete.

    Returns:
        The names of the pod's ReadWriteOnce claims, which only one node can mount.
    """
    spec = members[0]
    mode = spec.mode.WhichOneof("mode") or "replicated"
    name = out.name("service", spec.annotations.name)
    annotations = take_annotations(spec.annotations)
    cores = cpu_basis(spec.task)[0]  # This must come before `pod_of`, which clears the resources.
    template = pod_of(out, members, is_global=mode == "global")
    claims = exclusive_claims(out, template["spec"].get("volumes", []))
    condition = spec.task.restart.condition
    # A service that is meant to run once becomes a Job, because a Deployment would restart it after every exit.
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
        replicas = None  # The autoscaler sets the count, and each `kubectl apply` would reset it.
    strategy = {"type": "Recreate"} if claims else _rolling_update(spec)
    out.add("apps/v1", "Deployment", name, annotations, spec=compact(replicas=replicas, strategy=strategy, **body))
    if claims and replicas != 1:
        out.note(spec.annotations.name, f"only one node can mount {claims[0]}: keep the replicas on it")
    return claims


def _rolling_update(spec: ServiceSpec) -> Table:
    count = take(spec.update, "parallelism", defaults.UPDATE_PARALLELISM) or "100%"
    surges = take(spec.update, "order") == types.UPDATE_ORDER_START_FIRST
    # Kubernetes does the equivalent of a pause: its rollout stalls at a pod that is not ready.
    if spec.update.failure_action == types.FAILURE_ACTION_PAUSE:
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
    default = 0 if spec.schedule.cron else None  # A scheduled run is retried only if max_attempts is set.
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
        # Without a deadline, Kubernetes would not skip an overlapping run, but start it when the previous run ends.
        startingDeadlineSeconds=60 if overlap == types.OVERLAP_SKIP else None,
        jobTemplate={"spec": compact(activeDeadlineSeconds=seconds(take(schedule, "timeout_ms")) or None, **job)},
    )


def _add_autoscaler(out: Translation, autoscale: AutoscaleConfig, name: str, cores: float) -> None:
    """Adds a HorizontalPodAutoscaler that scales the Deployment `name` by CPU usage.

    The target is an absolute amount, the configured share of `cores`. Kubernetes supports a percentage only of a CPU
    request, which the service may not have.
    """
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
