"""Go templates in environment values, configs and secrets."""

import pytest

from orch_model.templates import files
from orch_model.templates.placeholders import NodeFacts, expand
from orch_proto.objects_pb2 import Task
from support.compose.loading import container


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{{if eq .Task.Slot "1"}}a{{else if eq .Task.Slot "3" "2"}}b{{else}}c{{end}}', "b"),
        ("{{if not .Task.Slot}}{{if .Node.ID}}a{{else}}b{{end}}{{else}}c{{end}}", "c"),
        ('{{and (ne .Node.ID "x") (.Task.Slot | eq `2`)}}', "true"),
        ('{{or (index .Service.Labels "none") .Service.Labels.tier}}', "front"),
        ("a {{- .Task.Slot -}} b{{/* comment */}}", "a2b"),
        ("{{if .Own}}{{.Task.Slot}}{{end}}", "{{if .Own}}2{{end}}"),
    ],
)
def test_environment_templates(text: str, expected: str) -> None:
    """The loader accepts a template, and the node renders it."""
    (entry,) = container(f"environment: {{A: '{text}'}}").env
    assert expand(entry, Task(slot=2, service_labels={"tier": "front"}), NodeFacts("n", "node")) == f"A={expected}"


@pytest.mark.parametrize(
    "text",
    [
        "{{end}}",
        '{{if "a"}}',
        '{{if ""}}{{.No}}{{end}}',
        '{{("a"}}',
        '{{"a")}}',
        '{{"a}}',
        "{{index}}",
        "{{if}}",
        '{{"a" |}}',
    ],
)
def test_invalid_templates_are_refused(text: str) -> None:
    """Mistakes are found before a deploy, also in branches that are not taken."""
    assert files.template_problem(text.encode())


def test_an_unused_branch_reads_no_secret() -> None:
    """A task does not need the secrets of branches that it does not take."""
    assert files.fill('{{if ""}}{{secret "a"}}{{end}}', lambda _kind, name: pytest.fail(name)) == ""
