"""The sandboxed child process in which `stack_files` loads one edited stack.

It reads the job as JSON from standard input, and writes the result as JSON to standard output.
"""

import base64
import json
import resource
import sys
from typing import Any

from google.protobuf import descriptor_pb2  # noqa: F401 -- protobuf would import it later, when no file can be opened

from orch_compose.editing import load_edited
from orch_compose.syntax.report import ComposeError, Problem
from orch_model.limits import stack_size_problems
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest, GetStackSourceResponse


def _run(job: dict[str, Any]) -> dict[str, Any]:
    source = GetStackSourceResponse.FromString(base64.b64decode(job["source"]))
    try:
        loaded = load_edited(
            source, files=job["files"], variables=job["variables"], removed_variables=job["removed_variables"]
        )
    except ComposeError as error:
        return {"problems": error.problems}
    if too_large := next(stack_size_problems(loaded.spec), ""):
        return {"problems": [Problem(None, "", too_large)]}
    request = ApplyStackRequest(
        spec=loaded.spec,
        source=loaded.source,
        edit=loaded.edit,
        may_finish=loaded.may_finish,
        inactive_services=loaded.inactive_services,
    )
    return {
        "request": base64.b64encode(request.SerializeToString()).decode(),
        "warnings": loaded.warnings,
        "route_marks": loaded.route_marks,
    }


if __name__ == "__main__":
    for limit, value in (
        (resource.RLIMIT_NOFILE, 0),  # even a bug in the loader cannot open a file
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_AS, defaults.WEB_UI_FILE_MEMORY_BYTES),
        (resource.RLIMIT_CPU, defaults.WEB_UI_FILE_TIMEOUT_MS // 1000),  # in case the gateway has died
    ):
        if limit != resource.RLIMIT_AS or sys.platform == "linux":  # macOS rejects that limit
            resource.setrlimit(limit, (value, value))
    json.dump(_run(json.load(sys.stdin.buffer)), sys.stdout)
