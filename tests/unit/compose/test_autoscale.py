"""``x-orch.autoscale`` in stack files."""

import pytest

from orch_compose.syntax.report import ComposeError
from orch_manager.admission import validation
from orch_model.services.autoscale import cpu_basis
from orch_proto.specs_pb2 import AutoscaleConfig, ServiceSpec
from support.compose.loading import load


def text(settings: str, others: str = "") -> str:
    return f"services:\n  web:\n    image: web:1\n    {others}\n    x-orch: {{autoscale: {{{settings}}}}}\n"


def web(source: str) -> ServiceSpec:
    return load(source).spec.services[0]


def test_the_settings_can_be_keys_or_a_label() -> None:
    """A tolerance of 0 is not the default."""
    stack = load(text("min: 2, max: 9, cpu: 70%, tolerance: 0%, scale_down_delay: 90s")).spec
    expected = AutoscaleConfig(min_replicas=2, max_replicas=9, cpu_share=0.7, tolerance=0, scale_down_delay_ms=90_000)
    assert stack.services[0].autoscale == expected
    label = "{orch.autoscale: 'min=2,max=9,cpu=70%,tolerance=0,scale_down_delay=90s'}"
    assert web(f"services: {{web: {{image: 'web:1', deploy: {{labels: {label}}}}}}}").autoscale == expected


@pytest.mark.parametrize(
    ("settings", "others", "expected"),
    [
        ("cpu: 70%", "", "needs a max"),
        ("min: 3, max: 2, cpu: 70%", "", "needs a max of at least its min"),
        ("min: 0, max: 2, cpu: 70%", "", "use idle_after"),
        ("max: 5", "", "needs a target"),
        ("max: 5, cpu: 70%, requests: 5", "", "one target"),
        ("max: 5, requests: 5", "", "add a route"),
        ("max: 5, requests: .nan", "", "requests per second"),
        ("max: 5, cpu: 0.7", "", "expected a percentage"),
        ("max: 5, cpu: 95%", "cpus: 0.5", "above 104.5%, which the CPU limit prevents"),
        ("max: 5, cpu: 70%, tolerance: 80%", "", "at most 50%"),
        ("max: 5, cpu: 70%, scale_down_delay: 0s", "", "at least 1s"),
        ("max: 999999999, cpu: 70%", "", "at most"),
        ("max: 5, cpu: 70%", "deploy: {mode: global}", "a global service cannot be autoscaled"),
        ("max: 5, cpu: 70%", "deploy: {mode: replicated-job}", "a job cannot be autoscaled"),
    ],
)
def test_a_wrong_value_is_refused_with_its_line(settings: str, others: str, expected: str) -> None:
    """Nothing is deployed."""
    with pytest.raises(ComposeError, match=rf":5: services.web.x-orch.autoscale.*{expected}"):
        load(text(settings, others))


def test_the_managers_admit_the_maximum() -> None:
    """The limits on tasks hold for the size that the service can reach."""
    spec = web(text("max: 5, cpu: 70%"))
    assert not list(validation.service(spec))
    spec.autoscale.max_replicas, spec.autoscale.requests_per_second = 100_000, 1
    problems = " ".join(validation.service(spec))
    assert "can run at most" in problems
    assert "one target" in problems


@pytest.mark.parametrize(
    ("others", "cores"),
    [
        ("", 1),
        ("cpus: 2", 2),
        ("cpu_quota: 50000", 0.5),
        ("deploy: {resources: {limits: {cpus: '2'}, reservations: {cpus: '0.25'}}}", 0.25),
    ],
)
def test_what_a_cpu_target_is_a_share_of(others: str, cores: float) -> None:
    """The reservation, or else the limit, or else one core."""
    assert cpu_basis(web(text("max: 5, cpu: 70%", others)).task)[0] == cores
