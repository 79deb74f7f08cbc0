"""Service inheritance with ``extends``."""

import pytest

from orch_proto.specs_pb2 import ContainerSpec
from support.compose.loading import load, problems

BASE = """
services:
  base:
    image: base:1
    environment: {A: 1, B: 1}
    env_file: base.env
    volumes: ["./data:/data", "named:/named", {type: bind, source: conf, target: /conf}]
    command: [run]
  middle:
    extends: base
    environment: [B=2, C=2]
"""
FILES = {"common/services.yml": BASE, "common/base.env": "FROM_FILE=yes"}


def web(text: str, **options: object) -> ContainerSpec:
    loaded = load(text, **options)  # type: ignore[arg-type]
    return next(service.task.container for service in loaded.spec.services if service.annotations.name == "shop_web")


def test_extending_service_takes_precedence() -> None:
    """Scalars are replaced and mappings are merged, across several levels."""
    text = "services: {a: {image: x, labels: {l: a}, cap_add: [CHOWN]}, b: {extends: a, labels: {m: b}},"
    actual = web(text + " web: {extends: {service: b}, image: y, cap_add: [KILL]}}")
    assert actual.image == "y"
    assert {"l": "a", "m": "b"}.items() <= dict(actual.labels).items()
    assert [word.removeprefix("CAP_") for word in actual.cap_add] == ["CHOWN", "KILL"]


def test_paths_are_relative_to_the_extended_file() -> None:
    """Paths are relative to the extended file, but volumes come from the extending file."""
    text = """
services: {web: {extends: {file: common/services.yml, service: middle}, volumes: ['./own:/own']}}
volumes: {named: }
"""
    actual = web(text, files=FILES)
    assert actual.image == "base:1"
    assert list(actual.env) == ["A=1", "B=2", "C=2", "FROM_FILE=yes"]
    assert {mount.target: mount.source for mount in actual.mounts} == {
        "/data": "/stack/common/data",
        "/named": "shop_named",
        "/conf": "/stack/common/conf",
        "/own": "/stack/own",
    }


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("extends: nobody", "the service 'nobody' is not defined"),
        ("extends: {file: common/services.yml, service: bas}", 'did you mean "base"?'),
        ("extends: {file: other.yml, service: base}", "the file /stack/other.yml cannot be read"),
        ("extends: {file: common/services.yml}", "service is missing"),
        ("extends: web", "in a cycle; web -> web"),
        ("extends: {service: base, from: x}", "the key is unknown"),
        ("extends: {file: empty.yml, service: base}", "the file /stack/empty.yml has no services"),
        ("extends: {file: broken.yml, service: base}", "broken.yml:1: services.base.imag"),
    ],
)
def test_invalid_extends_reports_its_location(text: str, why: str) -> None:
    """Each error names the file and line that caused it."""
    broken = {**FILES, "broken.yml": "services: {base: {imag: x}}", "empty.yml": "services:"}
    found = problems(f"services: {{web: {{image: x, {text}}}}}", files=broken)
    assert any(why in problem for problem in found), found
