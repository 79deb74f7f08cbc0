"""Which of a user's logins the node that builds can ask for."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest

from orch import BuildSource
from orch._builds import transports
from orch_model.builds import session as protocol
from orch_proto.control_pb2 import ListTeamsResponse
from orch_proto.node_pb2 import RelayOutput
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER

NAMED = ["named.example"]
ALL = [*NAMED, "other.example"]
ON_WORKERS = ["node.role==worker"]


@pytest.mark.parametrize(
    ("node", "constraints", "expected"),
    [
        ("", [], ALL),
        (Node(role=NODE_ROLE_MANAGER), [], ALL),
        (Node(role=NODE_ROLE_WORKER), [], NAMED),
        ("mine", ON_WORKERS, ALL),
        ("", ON_WORKERS, NAMED),
        (Node(role=NODE_ROLE_MANAGER), ON_WORKERS, NAMED),
    ],
)
def test_a_worker_that_orch_chooses_gets_only_the_logins_of_its_build(
    node: str | Node, constraints: list[str], expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """That includes the one to which a manager moves a build because of the team's constraints."""
    frames = [protocol.frame(protocol.QUESTION, protocol.encode_json([protocol.LOGIN, name])) for name in ALL]
    frames.append(
        protocol.frame(
            protocol.RESULT, protocol.encode_json({"id": "sha256:1", "digest": "", "manifests": {}, "local_bases": {}})
        )
    )
    stream = AsyncMock()
    stream.receive.side_effect = [RelayOutput(data=b"".join(frames)), RelayOutput(result={})]
    monkeypatch.setattr(transports, "node_stream", lambda *_: nullcontext(stream))
    connection = AsyncMock()
    connection.team.return_value = "shop"
    teams = ListTeamsResponse(teams=[{"team": {"name": "shop", "constraints": constraints}}])
    connection.control.ListTeams.return_value = teams
    source = AsyncMock(BuildSource, has_credentials=True)
    source.login.return_value = None
    request = {"names": [], "push": ["named.example/web"], "dockerfile": "FROM scratch"}
    asyncio.run(transports.run_through_manager(connection, node, request, source, None))
    assert [call.args[0] for call in source.login.await_args_list] == expected
