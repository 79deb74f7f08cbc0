"""The sandboxed child process in which `stack_files` loads or exports one stack file.

It reads the job as JSON from standard input, and writes the result as JSON to standard output.
"""

from __future__ import annotations

import base64
import json
import resource
import sys
from typing import Any

from google.protobuf import descriptor_pb2  # noqa: F401 -- protobuf would import it later, when no file can be opened

from orch_compose.isolated import editable_text, load_isolated
from orch_compose.syntax.report import ComposeError, Problem
from orch_model.limits import stack_size_problems
from orch_proto import defaults
from orch_proto.specs_pb2 import StackSpec


def _run(job: dict[str, Any]) -> dict[str, Any]:
    stored = StackSpec.FromString(base64.b64decode(job["stored"]))
    if job["job"] == "export":
        return {"text": editable_text(stored, job["text"])}
    try:
        loaded = load_isolated(job["text"], stored)
    except ComposeError as error:
        return {"problems": error.problems}
    if too_large := next(stack_size_problems(loaded.spec), ""):
        return {"problems": [Problem(None, "", too_large)]}
    return {
        "spec": base64.b64encode(loaded.spec.SerializeToString()).decode(),
        "warnings": loaded.warnings,
        "inactive_services": loaded.inactive_services,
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
