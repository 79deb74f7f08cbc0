"""Checks the schedule of a job."""

from collections.abc import Iterator

from orch_model.cron import timing_problems
from orch_model.services.modes import JOB_MODES
from orch_proto.specs_pb2 import ServiceSpec


def schedule_problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yields (field name, error message) for each invalid setting in a job's schedule.

    The field name is empty if the error concerns the whole schedule.
    """
    if not spec.HasField("schedule"):
        return
    if spec.mode.WhichOneof("mode") not in JOB_MODES:
        yield "", "only a job can have a schedule: set deploy.mode to replicated-job or global-job"
    yield from timing_problems(spec.schedule.cron, spec.schedule.time_zone)
