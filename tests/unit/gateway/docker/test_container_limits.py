"""What clients of the container endpoints cannot do."""

from dataclasses import replace

import pytest

from orch import Principal
from orch_docker.filters import InvalidFilterError, name_pattern
from orch_gateway.docker.engine.containers.exec_table import ExecInstance, ExecTable
from orch_gateway.docker.engine.containers.routes import CONTAINER_ROUTES
from orch_proto import defaults
from orch_proto.node_pb2 import ExecCall
from orch_rpc.callers import UserRole
from orch_rpc.errors import NotFound

ALICE = Principal("alice", UserRole.DEPLOY)


def test_readers_get_no_files_or_commands() -> None:
    """The read role covers descriptions, logs and counters only."""
    allowed = {route.path for route in CONTAINER_ROUTES if route.role is UserRole.READ}
    assert {path.rpartition("/")[2] for path in allowed} <= {"json", "logs", "stats", "wait"}
    assert not any(path.startswith("/exec") for path in allowed)


def test_exec_belongs_to_its_creator() -> None:
    """An exec ID works on its creator's other connections, and for nobody else."""
    table = ExecTable()
    key = table.add(ExecInstance(ALICE, "c", ExecCall()))
    assert table.get(replace(ALICE, address="elsewhere"), key)
    for other in (Principal("bob", UserRole.ADMIN), replace(ALICE, team="shop")):
        with pytest.raises(NotFound):
            table.get(other, key)


def test_flood_of_execs_displaces_only_its_own() -> None:
    """The table is bounded, and one client cannot push out another's instance."""
    table, bob = ExecTable(), replace(ALICE, name="bob")
    key = table.add(ExecInstance(ALICE, "c", ExecCall()))
    flood = [table.add(ExecInstance(bob, "c", ExecCall())) for _ in range(defaults.GATEWAY_EXECS)]
    assert table.get(ALICE, key)
    with pytest.raises(NotFound):
        table.get(bob, flood[0])


@pytest.mark.parametrize("text", ["(.|.)*!", "(.|.){40}!", "(?x)(.|.) *!", ".+.+.+.+!", ".?" * 30, "["])
def test_expensive_name_filters_are_refused(text: str) -> None:
    """A filter cannot make the regular expression engine backtrack for long."""
    with pytest.raises(InvalidFilterError):
        name_pattern(text)


@pytest.mark.parametrize("text", ["web", "^/?shop_(web|db)", ".*shop.*web.*", r"web\.[0-9]+", "(?i)WEB"])
def test_usual_name_filters_match(text: str) -> None:
    """The patterns that scripts use are accepted."""
    assert name_pattern(text).search("shop_web.1.abc")
