"""Job modes and generic resources in stack files."""

import pytest

from support.compose.loading import service, service_problems


def reserving(*specs: str) -> str:
    entries = ", ".join(f"{{discrete_resource_spec: {spec}}}" for spec in specs)
    return f"deploy: {{resources: {{reservations: {{generic_resources: [{entries}]}}}}}}"


def test_job_modes() -> None:
    """Replicas are a replicated job's completions, one by default."""
    assert service("deploy: {mode: replicated-job}").mode.replicated_job.total_completions == 1
    assert service("deploy: {mode: replicated-job, replicas: 0}").mode.WhichOneof("mode") == "replicated_job"
    assert service("deploy: {mode: global-job}").mode.WhichOneof("mode") == "global_job"


def test_generic_resources() -> None:
    """Kinds keep their spelling, and a value may be text."""
    reserved = service(reserving("{kind: NVIDIA-GPU, value: '2'}", "{kind: ssd, value: 0}")).task.resources.reservations
    assert [(resource.kind, resource.discrete) for resource in reserved.generic] == [("NVIDIA-GPU", 2), ("ssd", 0)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("deploy: {mode: global-job, replicas: 2}", "replicas"),
        ("deploy: {mode: replicated-job, update_config: {delay: 1s}}", "a job cannot have an update_config"),
        ("x-orch: {max_concurrent: 2}", "replicated jobs only"),
        (reserving("{value: 1}"), "not a valid kind"),
        (reserving("{kind: gpu, value: 1}", "{kind: gpu, value: 1}"), "reserved twice"),
    ],
)
def test_contradictions_are_refused(text: str, message: str) -> None:
    """The error names the line and the reason."""
    (problem,) = service_problems(text)
    assert problem.startswith("a.yml:4:")
    assert message in problem
