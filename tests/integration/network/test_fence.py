"""The kernel ends a lease, whatever becomes of the processes that renew it."""

import json
import socket
from contextlib import closing
from typing import TYPE_CHECKING

import pytest
from msgspec.structs import replace

from orch_network.datapath.fence import TABLE, boot_time_ms, set_fence
from orch_network.kernel.netns import Namespaces
from orch_network.kernel.nftables import Nftables, NftBatch
from orch_network.protocol import OP_FENCE, Task, TaskAddress
from support.network.client import NetworkClient
from support.network.netlab import FRONT, call_echo, tool, udp_socket, until

if TYPE_CHECKING:
    from support.network.lab import Lab

HOUR_MS = 3_600_000
CLIENT = ("10.0.1.5", "fd00:1::5")
SERVER = ("10.0.1.6", "fd00:1::6")


@pytest.fixture
def server(lab: Lab, net: NetworkClient) -> str:
    """Returns the namespace of the task `db`, which serves the task `client` in both families."""
    network = replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1")
    net.network_set(network)
    for name, addresses in (("client", CLIENT), ("db", SERVER)):
        net.attach(Task(name, (TaskAddress(network.id, *addresses),), network.id))
    lab.serve(lab.task_path("db"), "db", 80)
    return lab.task_path("db")


def families_that_pass(path: str) -> int:
    """Counts them without waiting for an answer: the kernel tells a sender of UDP that it has dropped the packet."""
    count = 0
    for family, address in zip((socket.AF_INET, socket.AF_INET6), CLIENT, strict=True):
        with udp_socket(path, family=family) as sender:
            try:
                count += sender.sendto(b"?", (address, 9))
            except PermissionError:
                continue
    return count


def seconds_left(path: str, name: str) -> int:
    listed = json.loads(tool(path, "nft", "-j", "list", "set", "inet", TABLE, name))["nftables"][1]["set"]
    return max((each["elem"]["expires"] for each in listed.get("elem", ())), default=0)


@pytest.mark.guarantee("failover has no split brain")
def test_a_lease_ends_without_any_process_and_resumes_with_a_renewal(lab: Lab, net: NetworkClient, server: str) -> None:
    """Loopback stays open for health checks. A new network process and its repairs leave the fence as it is."""
    net.call(OP_FENCE, task_id="db", until_ms=boot_time_ms() + HOUR_MS)
    assert families_that_pass(server) == 2
    net.call(OP_FENCE, task_id="db", until_ms=boot_time_ms() + 300)
    lab.kill()
    until(lambda: families_that_pass(server) == 0)
    assert call_echo(server, "127.0.0.1", 80)["name"] == "db"
    lab.start()
    with lab.connect() as again:
        again.reconcile()
        assert families_that_pass(server) == 0
        again.call(OP_FENCE, task_id="db", until_ms=boot_time_ms() + HOUR_MS)
        assert [call_echo(lab.task_path("client"), address, 80)["name"] for address in SERVER] == ["db", "db"]
        again.call(OP_FENCE, task_id="db", until_ms=boot_time_ms() - 1)  # a request that has waited too long
        assert families_that_pass(server) == 0
        again.call(OP_FENCE, task_id="db", until_ms=None)
        assert families_that_pass(server) == 2


@pytest.mark.long
@pytest.mark.parametrize("stalled", [0, 1])
def test_a_stall_before_the_system_call_does_not_reopen_the_fence(
    server: str, stalled: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process reads the clock for one of the sets, and continues only after the lease has ended."""
    commit = Nftables.commit
    renewals = []
    now_ms = 0

    def stalling(nftables: Nftables, batch: NftBatch) -> None:
        nonlocal now_ms
        if batch.description == "renew the lease":
            renewals.append(batch)
            if len(renewals) == stalled + 1:
                now_ms = 2 * HOUR_MS
                for name in ("first", "second"):  # what the kernel does in that time
                    tool(server, "nft", "flush", "set", "inet", TABLE, name)
        commit(nftables, batch)
        assert not now_ms or families_that_pass(server) == 0

    with closing(Namespaces()) as namespaces:
        set_fence(namespaces, server, HOUR_MS, lambda: 0)
        monkeypatch.setattr(Nftables, "commit", stalling)
        set_fence(namespaces, server, HOUR_MS, lambda: now_ms)
    assert (seconds_left(server, "first"), seconds_left(server, "second")) == (0, 0)
