"""The client's list of jobs."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

from orch import Jobs
from orch_model.request_limits.check import violations
from orch_proto import defaults
from orch_proto.control_pb2 import ListRequest, ListResponse
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE


def test_more_jobs_than_a_filter_can_name() -> None:
    """Each is listed with its own task, and no request exceeds a limit."""
    names = [f"job{number}" for number in range(defaults.FILTER_VALUES + 1)]

    async def answer(request: ListRequest) -> ListResponse:
        assert not list(violations(request))
        response = ListResponse()
        for name in names:
            item = response.objects.add()
            if request.kind == OBJECT_KIND_SERVICE:
                item.service.id, item.service.spec.mode.replicated_job.total_completions = name, 1
            else:
                item.task.service_id = name
        return response

    connection = cast("Any", SimpleNamespace(control=SimpleNamespace(List=answer)))
    jobs = asyncio.run(Jobs(connection).list())
    assert [(job.service.id, task.service_id) for job in jobs for task in job.tasks] == [(each, each) for each in names]
