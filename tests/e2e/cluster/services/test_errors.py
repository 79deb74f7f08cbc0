"""A user error produces one clear message and a non-zero exit status, and changes nothing."""

import json
import os

import pytest

from orch_proto import types_pb2
from support.cluster.playground_driver import Playground, Result

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("nothing is accepted silently")]

ALL_KINDS = (
    types_pb2.OBJECT_KIND_STACK,
    types_pb2.OBJECT_KIND_SERVICE,
    types_pb2.OBJECT_KIND_TASK,
    types_pb2.OBJECT_KIND_NETWORK,
    types_pb2.OBJECT_KIND_SECRET,
    types_pb2.OBJECT_KIND_CONFIG,
)


def all_objects(playground: Playground) -> list[bytes]:
    """Returns all objects that a deploy could change."""
    return sorted(item.SerializeToString(deterministic=True) for kind in ALL_KINDS for item in playground.objects(kind))


def assert_one_clear_message(result: Result, *parts: str) -> None:
    assert result.status == 1
    assert "Traceback" not in result.stderr
    for part in parts:
        assert part in result.stderr, result.stderr
    assert len(result.stderr.strip().splitlines()) <= 6, result.stderr


BASE = "services:\n  web:\n    image: test:1\n"


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        pytest.param(BASE + "    replcas: 3\n", ("stack.yml:4", "replcas"), id="an unknown key"),
        pytest.param(BASE + "    hostname: ${NAME:?say who}\n", ("stack.yml:4", "NAME", "say who"), id="a variable"),
        pytest.param(BASE + "    privileged: true\n", ("privileged", "--grant"), id="root without confirmation"),
        pytest.param(
            "services:\n  web:\n    image: localhost:1/nosuch:9\n",
            ("nosuch:9", "check its address"),
            id="an unknown image",
        ),
        pytest.param(BASE + "    pre_start: [{command: x}]\n", ("stack.yml:4", "pre_start", "job"), id="a refused key"),
    ],
)
def test_an_invalid_stack_file_changes_nothing(clean: Playground, text: str, parts: tuple[str, ...]) -> None:
    """Unknown keys, missing variables and unknown images are reported with their location or name."""
    before = all_objects(clean)
    assert_one_clear_message(clean.deploy("wrong", text, ok=False), *parts)
    assert all_objects(clean) == before


def test_a_port_in_use_names_its_owner(clean: Playground) -> None:
    """A port conflict rejects the whole stack, and the error names the port's owner."""
    clean.deploy("first", BASE + '    init: true\n    command: [httpd, -f]\n    ports: ["8095:80"]\n')
    before = all_objects(clean)
    result = clean.deploy("second", BASE + '    init: true\n    ports: ["8095:80"]\n', ok=False)
    assert_one_clear_message(result, "8095", "first_web")
    assert all_objects(clean) == before


def test_too_little_memory_is_explained(clean: Playground) -> None:
    """A reservation that no node can satisfy is rejected with the requested and available amounts."""
    before = all_objects(clean)
    text = BASE + "    deploy: {resources: {reservations: {memory: 900G}}}\n"
    assert_one_clear_message(clean.deploy("big", text, ok=False), "big_web", "memory", "900.0 GiB")
    assert all_objects(clean) == before


def test_exhausted_capacity_is_explained(clean: Playground) -> None:
    """If other reservations leave no room, tasks stay pending, and the deploy explains why and exits with 4."""
    free = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * 3 // 5
    text = BASE + f"    init: true\n    deploy: {{resources: {{reservations: {{memory: {free}b}}}}}}\n"
    clean.deploy("first", text)
    result = clean.deploy("second", text, ok=False)
    assert result.status == 4
    assert "insufficient memory" in result.stderr + result.stdout


def test_a_second_cluster_on_a_node_is_refused(clean: Playground) -> None:
    """`orch cluster init` fails on a cluster member, names the existing cluster and leaves it intact."""
    before = all_objects(clean)
    assert_one_clear_message(clean.orch("cluster", "init", ok=False), "cluster", "leave")
    assert all_objects(clean) == before


def test_a_missing_manager_is_reported(clean: Playground) -> None:
    """Without a manager, commands name the socket, suggest a fix and exit with 1."""
    nowhere = {"ORCH_HOST": "unix:///run/orch-nowhere/manager.sock"}
    result = clean.orch("service", "ls", ok=False, env=nowhere)
    assert_one_clear_message(result, "/run/orch-nowhere/manager.sock")


def test_errors_stay_off_standard_output(clean: Playground) -> None:
    """Errors go to standard error, so they cannot corrupt JSON output."""
    result = clean.orch("service", "inspect", "nosuch", ok=False)
    assert result.status == 1
    assert "nosuch" in result.stderr
    assert not result.stdout.strip() or json.loads(result.stdout) == []
