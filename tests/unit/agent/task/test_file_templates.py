"""Rendering templated configs and secrets for each task."""

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.setup.templates import FileRenderer
from orch_model.templates import files
from orch_model.templates.placeholders import NodeFacts, facts_of
from orch_proto import objects_pb2 as objects

NODE = NodeFacts(id="n1", hostname="box")


def _config(identifier: str, data: bytes, *, templated: bool = True) -> objects.Config:
    created = objects.Config(id=identifier)
    created.spec.annotations.name = identifier
    created.spec.data, created.spec.templated = data, templated
    return created


def _filled(template: bytes) -> bytes:
    task = objects.Task(id="t", service_name="shop_web", slot=3, service_labels={"tier": "front"})
    task.spec.container.env.extend(["NAME=web-{{.Task.Slot}}", "EMPTY="])
    secret = objects.Secret(id="s1")
    secret.spec.data = b"{{not filled}} \xff"
    task.spec.container.secrets.add(secret_id="s1", secret_name="shop_password").file.path = "password"
    config = _config("c1", template)
    task.spec.container.configs.add(config_id="c1", config_name="c1")
    return FileRenderer(task, NODE, {"s1": secret}, {"c1": config}).render(config)


def test_placeholders() -> None:
    """Templates can use task details, labels, variables and the task's files.

    Inserted values are not expanded again.
    """
    template = (
        b"""{{ .Service.Name }}/{{.Node.Hostname}} {{index .Service.Labels "tier"}} {{env "NAME"}}{{ env "NONE" }}"""
    )
    assert _filled(template) == b"shop_web/box front web-3"
    assert _filled(b'{{secret "password"}}{{ secret `/run/secrets/password` }}') == b"{{not filled}} \xff" * 2


def test_plain_content_is_unchanged() -> None:
    """Without a template driver, content is used verbatim, including binary data."""
    contents = FileRenderer(objects.Task(), NODE, {}, {})
    assert contents.render(_config("c", b"{{.Service.Name}} \xff", templated=False)) == b"{{.Service.Name}} \xff"


def test_template_cannot_read_unused_objects() -> None:
    """A template can access only the secrets and configs that its service uses."""
    with pytest.raises(TaskFailure, match="refers to the secret other"):
        _filled(b'{{secret "other"}}')


def test_managers_and_nodes_accept_the_same_templates() -> None:
    """A node can render every template that a manager accepts. Other Go syntax is refused with its position."""
    assert set(facts_of(objects.Task(), NODE)) == files.FACTS
    assert files.template_problem(b'{{.Task.ID}} {{env "A"}} { } }}') == ""
    for text in (b"{{range .Service.Labels}}x{{end}}", b"{{.Task.Nothing}}", b'{{secret "a" | upper}}'):
        assert "not a supported placeholder" in files.template_problem(text)
    assert "UTF-8" in files.template_problem(b"\xff")
