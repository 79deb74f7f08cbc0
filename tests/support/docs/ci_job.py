"""Runs the shell steps of one job of a GitHub Actions or GitLab CI file, for docs/guides/deploy-from-ci.md.

Usage: ci_job FILE JOB CONTEXT_FILE [NAME=VALUE...], where the values are those that the CI service would provide.
The caller chooses the job, so triggers and the conditions of jobs are not evaluated. Actions are skipped, and the
step that installs orch only has its arguments checked, because the test has no internet.
"""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from string import Template
from typing import Any

import yaml

_WHEEL = "https://example.test/orch_cluster-1-py3-none-any.whl"
_INSTALLERS = "".join(f'{name}() {{ test "$*" = "install {_WHEEL}"; }}\n' for name in ("pip", "pipx"))

#: A shell script and its environment variables.
Script = tuple[str, dict[str, str]]


def github_scripts(workflow: dict[str, Any], name: str, context: Path, given: dict[str, str]) -> Iterator[Script]:
    """Yields the `run` steps of a job whose conditions hold."""
    values = given | {"vars.ORCH_WHEEL": _WHEEL, "secrets.CLUSTER_CONTEXT": context.read_text()}
    job = workflow["jobs"][name]
    for step in job["steps"]:
        if "run" in step and ("if" not in step or _holds(step["if"], values)):
            variables = workflow["env"] | job["env"] | step.get("env", {})
            yield step["run"], {key: _expand(value, values) for key, value in variables.items()}


def _expand(text: str, values: dict[str, str]) -> str:
    return re.sub(r"\$\{\{ (.*?) \}\}", lambda match: values[match[1]], text)


def _holds(condition: str, values: dict[str, str]) -> bool:
    name, operator, literal = condition.split()
    assert operator in ("==", "!="), condition
    is_equal = values[name] == literal.strip("'")
    return is_equal if operator == "==" else not is_equal


def gitlab_scripts(pipeline: dict[str, Any], name: str, context: Path, given: dict[str, str]) -> Iterator[Script]:
    """Yields the script of a job. The context is a variable of the type File."""
    values = given | {"ORCH_WHEEL": _WHEEL, "CLUSTER_CONTEXT": str(context)}
    job = pipeline[name]
    template = pipeline[job["extends"]] if "extends" in job else {}
    variables = pipeline["variables"] | template.get("variables", {}) | job.get("variables", {})
    expanded = {key: Template(value).substitute(values) for key, value in variables.items()}
    yield "\n".join(pipeline["default"]["before_script"] + job["script"]), values | expanded


def main(file: str, job: str, context: str, *assignments: str) -> int:
    """Returns the exit status of the job, which starts without any context, as on a new runner."""
    document = yaml.safe_load(Path(file).read_text())
    given = dict(assignment.split("=", 1) for assignment in assignments)
    scripts = github_scripts if "jobs" in document else gitlab_scripts
    with tempfile.TemporaryDirectory() as config:
        for script, variables in scripts(document, job, Path(context), given):
            environment = os.environ | variables | {"ORCH_CONFIG": config}
            if status := subprocess.run(["bash", "-ec", _INSTALLERS + script], env=environment, check=False).returncode:
                return status
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
