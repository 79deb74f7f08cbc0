"""A plan shows changes in the keys of the stack file and in names."""

import re

import pytest

from orch_compose.attributes.service import SERVICE
from orch_compose.attributes.top import CONFIG, NETWORK, VOLUME
from orch_manager.stacks.changes import field_changes
from orch_manager.stacks.plan_values import PlanValues
from orch_model.field_keys import INTERNAL_FIELDS, with_key
from orch_proto.control_pb2 import ObjectChange
from orch_proto.specs_pb2 import ConfigSpec, NetworkSpec, ServiceSpec, VolumeSpec
from support.compose.loading import load
from support.request_fields import field_paths, is_map

SURROUNDINGS = """
networks: {front: {}, back: {}}
volumes: {data: {}, other: {}}
secrets: {a: {external: true}, b: {external: true}}
services:
  db: {image: "db:1", healthcheck: {test: "true"}}
  web: {image: "web:1", %s}
"""
LONG = "x" * 300
#: Fields that no stack file sets, and keys below which the loader's table does not list the names.
NOT_IN_FILES = re.compile(
    r"name|standalone|security_opt|blkio_config"
    r"|ulimits|extra_hosts|devices|platform\b|generic_resources|max_delay|progress_deadline"
    r"|volume\.driver|tmpfs\.options|networks\.target|depends_on\.service|storage_opt|driver_opts|ingress"
)


def service(settings: str) -> ServiceSpec:
    """Returns the spec of a service with these settings."""
    text = SURROUNDINGS % settings
    stack = load(text.replace('image: "web:1", image', "image")).spec
    return next(spec for spec in stack.services if spec.annotations.name.endswith("_web"))


def lines(old: ServiceSpec, new: ServiceSpec, names: dict[str, str] | None = None) -> list[str]:
    """Returns each change as one line."""
    return [f"{each.path}: {each.old_value} -> {each.new_value}" for each in field_changes(old, new, names or {})]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("", 'image: "web:2"', "image: web:1 -> web:2"),
        ("", "deploy: {replicas: 0}", "deploy.replicas: 1 -> 0"),
        ("", "deploy: {mode: global}", "deploy.mode: replicated -> global"),
        ("", "x-orch: {volume: any}", "x-orch.volume: pinned -> any"),
        ("", "stop_grace_period: 90s", "stop_grace_period:  -> 1m30s"),
        ("expose: [80]", "expose: [80], x-orch: {routes: [a.test/x]}", "x-orch.routes[a.test/x]:  -> {port: 80}"),
        ("", "x-orch: {canary: {}}", "x-orch.canary.replicas: 0 -> 1"),
        (
            "x-orch: {canary: {promote_after: 1m}}",
            "x-orch: {canary: {promote_after: 10m}}",
            "x-orch.canary.promote_after: 1m -> 10m",
        ),
        (
            "x-orch: {routes: a.test, canary: {traffic: 5%}}",
            "x-orch: {routes: a.test, canary: {traffic: 12.5%}}",
            "x-orch.canary.traffic: 5% -> 12.5%",
        ),
        ("x-orch: {routes: a.test}", "x-orch: {routes: a.test, idle_after: 15m}", "x-orch.idle_after:  -> 15m"),
        (
            "deploy: {mode: global-job}, x-orch: {schedule: '@daily'}",
            "deploy: {mode: global-job}, x-orch: {schedule: {cron: '@daily', overlap: queue}}",
            "x-orch.schedule.overlap:  -> queue",
        ),
        (
            "x-orch: {autoscale: {max: 5, cpu: 70%}}",
            "x-orch: {autoscale: {max: 5, cpu: 50%}}",
            "x-orch.autoscale.cpu: 70% -> 50%",
        ),
        ("", "read_only: true", "read_only: false -> true"),
        ("", "command: []", "command:  -> []"),
        ("command: [sh, -c, a b]", "command: [sh, -c, a c]", 'command: [sh, -c, "a b"] -> [sh, -c, "a c"]'),
        ("mem_limit: 64M", "mem_limit: 1G", "deploy.resources.limits.memory: 64M -> 1G"),
        ("", "cpus: 0.5", "deploy.resources.limits.cpus:  -> 0.5"),
        ("environment: {A: x}", "environment: {A: x, B: y}", "environment.B:  -> (hidden)"),
        ("labels: {a: x}", "labels: {a: y}", "labels.a: x -> y"),
        ("secrets: [b]", "secrets: [a, b]", "secrets.a:  -> {target: a}"),
        ("", "x-orch: {secret_environment: {KEY: a}}", "x-orch.secret_environment.KEY:  -> a"),
        (
            "x-orch: {secret_environment: {KEY: a}}",
            "x-orch: {secret_environment: {KEY: b}}",
            "x-orch.secret_environment.KEY: a -> b",
        ),
        ("volumes: [data:/d]", "volumes: [other:/d]", "volumes[/d].source: shop_data -> shop_other"),
        ("ports: [80:80, 81:81]", "ports: [81:81]", "ports[80/tcp]: {published: 80, mode: ingress} -> "),
        ("networks: [front]", "networks: [back, front]", "networks.shop_back:  -> {aliases: [web]}"),
        (
            "depends_on: [db]",
            "depends_on: {db: {condition: service_healthy}}",
            "depends_on.shop_db.condition: service_started -> service_healthy",
        ),
        (
            "deploy: {update_config: {order: stop-first}}",
            "deploy: {update_config: {order: start-first}}",
            "deploy.update_config.order: stop-first -> start-first",
        ),
        (
            "post_start: [{command: a, environment: {KEY: one}}]",
            "post_start: [{command: a, environment: {KEY: two}}]",
            "post_start[0].environment.KEY: (hidden) -> (hidden)",
        ),
    ],
)
def test_one_edit_is_one_line(old: str, new: str, expected: str) -> None:
    """The line has the key and the values as the file has them."""
    assert lines(service(old), service(new)) == [expected]


def test_ids_are_not_shown() -> None:
    """Networks have names, and a new ID of a secret or an image is explained in words."""
    old, new = service("secrets: [a]"), service("secrets: [a]")
    for spec, word in ((old, "1d1"), (new, "1d2")):
        spec.task.container.secrets[0].secret_id = spec.task.networks[0].target = word
        spec.task.container.image_digest = f"sha256:{word}"
    assert lines(old, new, {"1d1": "front", "1d2": "back"}) == [
        "image: web:1 -> web:1 (the name now refers to another image)",
        "secrets.a: old content -> new content",
        "networks.front: {aliases: [web]} -> ",
        "networks.back:  -> {aliases: [web]}",
    ]


def test_a_long_value_keeps_the_part_that_differs() -> None:
    """What both values share is cut off first."""
    old, new = (service(f"command: [{LONG}{word}{LONG}]") for word in ("one", "two"))
    entry = ObjectChange(fields=field_changes(old, new))
    PlanValues([]).prepare_changes([entry])
    (change,) = entry.fields
    assert "xone" in change.old_value
    assert "xtwo" in change.new_value
    assert len(change.new_value) < 120


@pytest.mark.parametrize(
    ("kind", "table"),
    [
        (ServiceSpec, SERVICE),
        (NetworkSpec, NETWORK),
        (VolumeSpec, VOLUME),
        (ConfigSpec, CONFIG),
    ],
)
def test_every_field_has_a_key_of_the_stack_file(kind: type[ServiceSpec], table: dict[str, object]) -> None:
    """A new field needs a key that the Compose loader knows, or is marked as internal."""
    unknown = set()
    for path in field_paths(kind.DESCRIPTOR):
        if any(field.name in INTERNAL_FIELDS for field in path) or (path[-1].message_type and not is_map(path[-1])):
            continue
        key, known = "", table
        for field in path:
            key = with_key(key, field)
        for word in key.split("."):
            if word not in known and not NOT_IN_FILES.search(key):
                unknown.add(key)
            known = getattr(known.get(word), "children", None) or {}
    assert not unknown
