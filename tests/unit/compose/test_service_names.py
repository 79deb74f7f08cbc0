"""A service's name may have dots unless it reads as a task's. Stack files and the managers agree on that."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_compose.kubernetes.manifests import translate
from orch_manager.admission import validation
from orch_model.labels import NAMESPACE_LABEL
from orch_model.service_names import parse_task_name, service_name_problem
from orch_model.status.request_causes import likely_dependencies
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.callers import share_of
from support.compose.loading import load, problems

NODE_ID, TASK_ID = "n" * 25, "t" * 25


def refusals(key: str) -> list[list[str]]:
    """Returns the problems with a name in a stack file, as a service of that stack, and as a service without one."""
    in_stack = ServiceSpec(annotations={"name": f"shop_{key}", "labels": {NAMESPACE_LABEL: "shop"}})
    alone = ServiceSpec(annotations={"name": key})
    in_stack.task.container.image = alone.task.container.image = "web"
    in_file = problems(f"services: {{'{key}': {{image: web}}}}")
    return [in_file, list(validation.service(in_stack)), list(validation.service(alone))]


@pytest.mark.parametrize(
    "key", ["web.api", "www.example.com", "php8.2-fpm", "redis.7.cache", "my_tasks.web", "web.tasks", "tasks", "2"]
)
def test_a_name_may_have_dots(key: str) -> None:
    """As in Compose."""
    assert refusals(key) == [[], [], []]


@pytest.mark.parametrize(
    ("key", "why"),
    [
        ("web.2", "reads as a task of a service web"),
        ("web.api.2", "reads as a task of a service web.api"),
        (f"web.{NODE_ID}", "reads as a task of a service web"),
        (f"web.2.{TASK_ID[:12]}", "reads as a task of a service web"),
        ("2.web", "stands for tasks of a service web"),
        ("Tasks.web.api", "stands for tasks of a service web.api"),
        ("web..api", "single dots"),
        (".web", "single dots"),
        ("web.", "single dots"),
        ("w" * 64, "at most 63"),
    ],
)
def test_every_entry_point_refuses_the_same_names(key: str, why: str) -> None:
    """The short name counts too, because commands and DNS accept it."""
    for (problem,) in refusals(key):
        assert why in problem


@given(
    st.lists(st.sampled_from(["web", "2", "tasks", NODE_ID, "authentication"]), min_size=1, max_size=4).map(".".join),
    st.sampled_from(["1", NODE_ID]),
)
def test_a_task_has_one_reading(name: str, slot: str) -> None:
    """Its name leads back to its service, whose tasks therefore share the limits of one client."""
    if service_name_problem(name, "") is None:
        assert parse_task_name(f"{name}.{slot}") == (name, slot, "")
        assert parse_task_name(f"{name}.{slot}.{TASK_ID}") == (name, slot, TASK_ID)
        assert share_of(f"task:{name}.{slot}.{TASK_ID}") == f"task:{name}"


def test_kubernetes_gets_distinct_names_without_dots() -> None:
    """The export says which name to use instead."""
    manifests = translate(load("services: {web.api: {image: a}, web-api: {image: b}, db.main: {image: c}}"))
    names = sorted(item["metadata"]["name"] for item in manifests.objects if item["kind"] == "Deployment")
    assert names[:2] == ["db-main", "web-api"]
    assert names[2].startswith("web-api-")
    assert "services.db.main: the name db.main does not reach it: use db-main" in manifests.notes


def test_the_status_finds_a_dependency_by_its_name() -> None:
    """It looks for names in a service's variables, to explain failing requests."""
    text = (
        "services: {web: {image: a, environment: [URL=pg://u@tasks.db.main:5432]},"
        " db.main: {image: b}, db.other: {image: c}}"
    )
    services = {spec.annotations.name: Service(spec=spec) for spec in load(text).spec.services}
    used = likely_dependencies(services["shop_web"], list(services.values()), "shop")
    assert set(used) == {"shop_web", "shop_db.main"}
