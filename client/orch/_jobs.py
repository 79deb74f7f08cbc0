"""The `client.jobs` handle, which lists jobs, starts them and follows their runs."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Final, NamedTuple

from orch._connection.connection import Connection
from orch._connection.reconnect import retrying
from orch._objects import of_services
from orch._services import Services
from orch._tasks.handle import Tasks
from orch_model.job_runs import job_runs
from orch_model.services.modes import is_job
from orch_proto.control_pb2 import UpdateRequest
from orch_proto.objects_pb2 import RUN_OUTCOME_RUNNING, JobRun, Service, Task
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import InvalidArgument, NotFound, rpc_errors

_POLL_S: Final = 0.25


class Job(NamedTuple):
    """A job's service, together with its recent runs and their tasks."""

    service: Service
    #: The latest runs, oldest first.
    runs: list[JobRun]
    #: The tasks that still exist, oldest first. Their ``job_iteration`` is the ``number`` of their run.
    tasks: list[Task]


class Jobs:
    """Lists and runs jobs, which are services whose tasks run to completion."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._services = Services(connection)
        self._tasks = Tasks(connection)

    async def get(self, reference: str) -> Job:
        """Returns a job with its recent runs, given its name, its ID or a prefix of its ID.

        Raises:
            NotFound: there is no such service.
            InvalidArgument: the service is not a job.
        """
        service = await self._services.get(reference)
        if not is_job(service):
            raise InvalidArgument(f"cannot read the runs of {reference}", "it is not a job", "`orch job ls` lists them")
        return _job(service, await self._tasks.list(service=service.id))

    async def list(self) -> list[Job]:
        """Returns all jobs."""
        services = [service for service in await self._services.list() if is_job(service)]
        if not services:
            return []
        tasks: dict[str, list[Task]] = {}
        for task in await self._tasks.list(*of_services({service.id for service in services})):
            tasks.setdefault(task.service_id, []).append(task)
        return [_job(service, tasks.get(service.id, [])) for service in services]

    async def run(self, reference: str) -> Service:
        """Starts a new run of a job, and returns the updated service without waiting.

        The run's number is the ``spec_version`` of the result. Pass the result to `follow` to wait for the run.

        Raises:
            FailedPrecondition: the service is not a job, has no replicas, or has a run in progress.
            OutOfDate: the job changed during the call. This check also keeps a retry from starting a second run.
        """
        service = await self._services.get(reference)
        request = UpdateRequest(
            kind=OBJECT_KIND_SERVICE, id=service.id, version_index=service.meta.version_index, run=True
        )
        with rpc_errors(f"run {service.spec.annotations.name}"):
            return (await self._connection.control.Update(request)).object.service

    async def follow(self, service: Service) -> AsyncGenerator[tuple[JobRun, Job]]:
        """Polls the run that `run` has started, and yields the run and its job until the run has ended.

        Raises:
            NotFound: the job was removed, or the run is no longer in its history.
            Unavailable: contact with the managers was lost and not restored in time.
        """
        while True:
            job = await retrying(self._connection, lambda: self.get(service.id), "follow the run")
            run = next((each for each in job.runs if each.number == service.spec_version), None)
            if run is None:
                raise NotFound(f"cannot follow run {service.spec_version}", "it has no tasks, or has been replaced")
            yield run, job
            if run.outcome != RUN_OUTCOME_RUNNING:
                return
            await asyncio.sleep(_POLL_S)


def _job(service: Service, tasks: list[Task]) -> Job:
    tasks.sort(key=lambda task: task.meta.created_at_unix_ms)
    return Job(service, job_runs(service, tasks), tasks)
