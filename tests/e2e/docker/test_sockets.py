"""The sockets of the Docker Engine API on a real node."""

import asyncio
import contextlib
import stat
import subprocess
import time
from pathlib import Path

import pytest

from orch_agent.gateway.activation import GatewayActivator, gateway_command
from orch_agent.gateway.node_sockets import open_node_sockets
from orch_agent.host.accounts import Account, find_account
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.privileges import assert_unprivileged
from support.docker.clients import ApiClient


def test_gateway_starts_on_demand_and_after_a_crash(playground: Playground, api: ApiClient) -> None:
    """Clients never see that the gateway was not running."""
    assert stat.S_IMODE(api.path.stat().st_mode) == 0o660
    assert f"export DOCKER_HOST=unix://{api.path}\n" in playground.playground("env").stdout
    assert api.request("GET", "/_ping").body == b"OK"
    playground.kill("gateway")
    assert api.request("GET", "/_ping").body == b"OK"
    assert "cryptography" not in Path(f"/proc/{playground.process('gateway').pid}/maps").read_text()


@pytest.mark.parametrize("part", ["manager", "gateway"])
def test_neither_manager_nor_gateway_is_root(playground: Playground, api: ApiClient, part: str) -> None:
    """Each has an account of its own, which cannot read or reach what belongs to orchd or to the other."""
    account = find_account(f"orch-{part}", uses_sockets=part == "gateway")
    if account is None:
        pytest.skip("the accounts come from tests/isolated.sh")
    api.get("/version")
    assert_unprivileged(Path(f"/proc/{playground.process(part).pid}/status").read_text(), account.user_id)
    state, run = playground.node.state_dir, playground.node.run_dir
    closed = [state / name for name in ("volumes", "images", "logs", "node.json")]
    closed += [run / name for name in ("tasks", "runtime", "network")]
    if part == "gateway":
        closed += [state / "manager", state / "certificates", run / "orch-manager"]
    else:
        closed += [run / name for name in ("orchd.sock", "manager.sock", "docker.sock", "orch-gateway")]
    assert all(path.exists() for path in closed)
    script = 'for path; do if [ -r "$path" ] || [ -w "$path" ] || [ -x "$path" ]; then echo "$path"; fi; done'
    assert subprocess.check_output(account.command(["sh", "-c", script, "sh", *map(str, closed)])) == b""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_idle_exit_loses_no_connection(tmp_path: Path) -> None:
    """Requests that arrive before, during and after the exit of an idle gateway are all answered."""
    starts = tmp_path / "starts"
    command = ["sh", "-c", 'echo $$ >>"$0"; exec "$@"', str(starts), *gateway_command(tmp_path, (), "info")]

    def send_requests() -> None:
        for pause_ms in range(0, 100, 8):
            time.sleep(pause_ms / 1000)
            assert ApiClient(tmp_path / "docker.sock").request("GET", "/unknown").status == 404
        wait_for(lambda: not Path("/proc", starts.read_text().split()[-1]).exists(), "the gateway's exit")
        assert ApiClient(tmp_path / "docker.sock").request("GET", "/unknown").status == 404
        assert len(starts.read_text().split()) > 1

    async def scenario() -> None:
        gateway = GatewayActivator([*command, "--idle-ms", "25"], Account(), tmp_path)
        open_node_sockets(gateway, tmp_path, "", None)
        async with gateway.running():
            await asyncio.to_thread(send_requests)

    asyncio.run(scenario())


def test_the_gateway_serves_the_client_that_started_it(tmp_path: Path) -> None:
    """It is not idle while a client waits, even if its start took longer than the idle timeout."""
    only_once = ["sh", "-c", 'mkdir "$0" && exec "$@"', str(tmp_path / "started")]

    async def scenario() -> int:
        command = [*only_once, *gateway_command(tmp_path, (), "info"), "--idle-ms", "1"]
        gateway = GatewayActivator(command, Account(), tmp_path)
        open_node_sockets(gateway, tmp_path, "", None)
        async with gateway.running():
            return (await asyncio.to_thread(ApiClient(tmp_path / "docker.sock").request, "GET", "/unknown")).status

    assert asyncio.run(scenario()) == 404


def test_clients_are_disconnected_if_the_gateway_cannot_start(tmp_path: Path) -> None:
    """A broken installation does not leave clients waiting forever."""

    async def scenario() -> bytes:
        gateway = GatewayActivator(["false"], Account(), tmp_path)
        open_node_sockets(gateway, tmp_path, "", None)
        async with gateway.running(), asyncio.timeout(30):
            reader, writer = await asyncio.open_unix_connection(tmp_path / "docker.sock")
            with contextlib.closing(writer):
                return await reader.read()

    assert asyncio.run(scenario()) == b""
