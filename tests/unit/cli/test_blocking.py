"""The blocking client against a real gRPC server."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from orch_cli.blocking import stub as blocking_stub
from orch_cli.blocking.runner import run_blocking
from orch_cli.connection import calling, control
from orch_cli.local_socket import own_socket, plain_socket
from orch_proto.control_pb2 import GetRequest, GetResponse
from orch_rpc.errors import OutcomeUnknown, PermissionDenied, StatusCode
from unit.cli.fake_control import FakeControl, serving

DENIAL = ("cannot read café", "100% of it is private " * 20 + "to others", "ask an admin")


class ScriptedControl(FakeControl):
    """Answers according to the reference, and records the metadata of each call."""

    def __init__(self, *, frozen: bool = False) -> None:
        super().__init__()
        self.calls: list[dict[str, str]] = []
        self.frozen = frozen

    async def Get(self, request: Any, context: Any) -> Any:  # noqa: N802
        self.calls.append(dict(context.invocation_metadata()))
        if request.reference == "denied":
            raise PermissionDenied(*DENIAL)
        if request.reference == "silent" and len(self.calls) == 1:
            await asyncio.Event().wait()
        response = GetResponse()
        response.object.node.id = "x" * 3_000_000 if request.reference == "large" else request.reference
        return response

    async def List(self, request: Any, context: Any) -> Any:  # noqa: N802
        if self.frozen:
            await asyncio.Event().wait()
        return await super().List(request, context)


def read(directory: Path, fake: ScriptedControl, reference: str, timeout_s: float = 20) -> str:
    """Makes one blocking call and returns the ID in the response."""
    found: list[str] = []

    async def command(host: str) -> int:
        async with control(host) as stub:
            with calling("read"):
                found.append((await stub.Get(GetRequest(reference=reference), timeout=timeout_s)).object.node.id)
        return 0

    async def scenario() -> None:
        async with serving(directory, fake) as host:
            await asyncio.to_thread(run_blocking, command(host))

    asyncio.run(scenario())
    return found[0]


def test_large_stale_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A response of many frames arrives without the gRPC library, and --stale reaches the server."""
    monkeypatch.setenv("ORCH_STALE", "1")
    fake = ScriptedControl()
    assert read(tmp_path, fake, "large") == "x" * 3_000_000
    assert fake.calls == [{"orch-stale": "1"}]


def test_errors_arrive_intact(tmp_path: Path) -> None:
    """A denial keeps its class and text. It is not repeated, so it is audited once."""
    fake = ScriptedControl()
    with pytest.raises(PermissionDenied) as caught:
        read(tmp_path, fake, "denied")
    assert (caught.value.what, caught.value.why, caught.value.advice) == DENIAL
    assert len(fake.calls) == 1


def test_large_request_falls_back(tmp_path: Path) -> None:
    """A request that exceeds one frame is sent with the gRPC library."""
    assert read(tmp_path, ScriptedControl(), "y" * 100_000) == "y" * 100_000


def test_frozen_manager_falls_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a missed probe, the gRPC library takes over."""
    monkeypatch.setattr(blocking_stub, "PROBE_TIMEOUT_S", 0.2)
    fake = ScriptedControl(frozen=True)
    assert read(tmp_path, fake, "silent") == "silent"
    assert "grpc" in fake.calls[-1]["user-agent"]


def test_deadline(tmp_path: Path) -> None:
    """A call that outlasts its timeout fails as it does with gRPC."""
    with pytest.raises(OutcomeUnknown, match="timed out"):
        read(tmp_path, ScriptedControl(), "silent", timeout_s=0.1)


def test_status_codes_match_grpc() -> None:
    """The copy of the error codes is exact."""
    codes: Any = grpc.StatusCode
    assert {"OK": 0} | {code.name: code.value for code in StatusCode} == {code.name: code.value[0] for code in codes}


def test_default_context_is_local(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands block again after `orch context use default`, but never with another context."""
    for name, value in {"ORCH_CONFIG": str(tmp_path), "ORCH_HOST": "", "ORCH_CONTEXT": ""}.items():
        monkeypatch.setenv(name, value)
    for name, expected in {"production": "", "default": own_socket()}.items():
        (tmp_path / "current").write_text(f"{name}\n")
        assert plain_socket("") == expected
