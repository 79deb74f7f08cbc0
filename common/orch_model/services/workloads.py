"""Classifies what a stored service represents, such as a replicated service, a job or a standalone container."""

import enum

from orch_model.services.modes import is_global, is_job, is_scheduled, is_standalone
from orch_model.services.pods import sidecar_target
from orch_proto.objects_pb2 import Service


class Workload(enum.Enum):
    """The kind of workload that a service represents, which determines how many tasks it has, and when."""

    REPLICATED = "replicated"
    GLOBAL = "global"
    JOB = "job"
    SCHEDULED_JOB = "scheduled job"
    #: A member of a pod that follows the tasks of its target. The pod's main service is replicated or global.
    SIDECAR = "sidecar"
    #: A standalone container, which is a service with one slot.
    CONTAINER = "container"


def workload_of(service: Service) -> Workload:
    """Returns the kind of workload that a service represents, such as a job or a sidecar."""
    if is_standalone(service):
        return Workload.CONTAINER
    if is_job(service):
        return Workload.SCHEDULED_JOB if is_scheduled(service) else Workload.JOB
    if sidecar_target(service.spec.task):
        return Workload.SIDECAR
    return Workload.GLOBAL if is_global(service) else Workload.REPLICATED
