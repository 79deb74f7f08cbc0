"""What the commands say about a real etcd that is healthy, short of members or full, and whether their advice works."""

import asyncio
import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from orch_proto.specs_pb2 import NodeRole
from orch_rpc.errors import FailedPrecondition, ResourceExhausted, Unavailable
from support.cli.fake_control import CliResult, orch
from support.etcd_server import EtcdServer
from support.manager.manager_cluster import ManagerNode, managers, raises_with, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


async def says(node: ManagerNode, command: str, *patterns: str) -> CliResult:
    """Repeats a command until its output matches all patterns."""
    results: list[CliResult] = []

    async def matches() -> bool:
        results.append(await orch("--host", f"unix://{node.socket}", *command.split()))
        return all(re.search(pattern, results[-1].out + results[-1].err) for pattern in patterns)

    try:
        await until(matches, command, within_s=60)
    except AssertionError:
        pytest.fail(f"{patterns} not in {results[-1]}")
    return results[-1]


def test_managers_are_not_the_quorum(tmp_path: Path) -> None:
    """Tolerance, warnings and errors follow etcd's members, and one living manager is enough."""

    async def scenario(etcd: EtcdServer) -> None:
        async with managers(tmp_path, 2, etcd.spec()) as cluster:
            first, second = cluster.nodes
            healthy = (r"Datastore: +etcd", r"etcd members: +3, 1 may be lost", r"Managers: +2, 1 may be lost")
            result = await says(second, "cluster info", *healthy, r"Healthy, leader +3\.\S+ +\S+ms +\S+iB +\S+GiB")
            assert not result.err
            document = json.loads((await says(second, "cluster info --format json")).out)
            assert [each["url"] for each in document["datastore"]["endpoints"]] == etcd.endpoints
            assert (await says(first, "doctor etcd", "no problems found")).status == 0

            await second.stop(signal.SIGKILL)
            await says(first, "cluster info", r"Managers: +2 \(1 cannot be reached\), no more may be lost")
            await first.write("alone")
            with raises_with(FailedPrecondition, "no other manager can be reached"):
                await first.set_role(first.node_id, NodeRole.NODE_ROLE_WORKER)
            await says(first, "doctor etcd", "the manager does not answer")
            cert_file, key_file = etcd.authority.issue("soon", days=3)
            settings = second.directory / "state" / "datastore.json"
            text = settings.read_text().replace(etcd.cert_file, str(cert_file)).replace(etcd.key_file, str(key_file))
            settings.write_text(text)
            await second.start()
            expiry = rf"problem: (m2|{second.node_id}): the client certificate for etcd expires within 3 days"
            assert (await says(first, "doctor etcd", expiry)).status == 1
            for issued, file in zip(etcd.authority.issue("later"), (cert_file, key_file), strict=True):
                issued.replace(file)
            await says(first, "doctor etcd", "no problems found")

            etcd.kill(0)
            await says(first, "cluster info", r"3 \(1 unusable\), no more may be lost", "Refuses the connection")
            etcd.kill(1)
            for node in cluster.nodes:
                result = await says(node, "cluster info", "there is no leader: .*no quorum", "half of etcd's members")
                assert "recover" not in result.err
                for call in (node.write("lost"), node.names()):
                    with raises_with(Unavailable, "has no quorum", "nothing was changed", "half of etcd's members"):
                        await call
            await second.stop(signal.SIGKILL)
            await second.start()
            await says(second, "cluster info", "has not read the state", "Has no quorum")
            assert (await says(second, "doctor", "problem: .*no quorum")).status == 1

            await asyncio.to_thread(etcd.start)
            await says(second, "cluster info", *healthy)

    with EtcdServer(tmp_path / "etcd", members=3, tls=True) as etcd:
        asyncio.run(scenario(etcd))


@pytest.mark.parametrize("skip_compaction", [False, True])
def test_the_advice_for_a_full_etcd_works(tmp_path: Path, *, skip_compaction: bool) -> None:
    """The leader keeps leading and serving reads, writes fail with the cause, and the printed commands end that."""

    async def scenario(etcd: EtcdServer) -> None:
        spec = etcd.spec()
        spec.skip_compaction = skip_compaction
        async with managers(tmp_path, 2, spec) as cluster:
            leader = await cluster.leader()
            term = (await leader.info()).raft_term
            await leader.write("kept")
            while json.loads(etcd.ctl("endpoint", "status", "-w", "json"))[0]["Status"]["dbSize"] < 3_400_000:
                await asyncio.to_thread(etcd.ctl, "put", "other", stdin=b"x" * 150_000)
            await says(leader, "cluster info", r"etcd has used \d+ % of its space", "plain http")
            with pytest.raises(AssertionError, match="space exceeded"):
                await asyncio.to_thread(etcd.ctl, "put", "other", stdin=b"x" * 1_000_000)
            for node in cluster.nodes:
                with raises_with(ResourceExhausted, "etcd is out of space; nothing was changed", "alarm disarm"):
                    await node.write("lost")
                assert await node.names() == {"kept"}

            listed = await says(leader, "ps", "etcd is full, so the states of tasks and nodes may be out of date")
            assert (listed.status, listed.err.count("out of date")) == (0, 1)

            report = json.loads((await says(leader, "doctor etcd --format json", "etcd is full")).out)
            advice = next(each["advice"] for each in report["findings"] if "is full" in each["what"])
            environment = {"PATH": os.environ["PATH"], "ETCDCTL_ENDPOINTS": etcd.endpoints[0]}
            for command in re.findall(r"`(.+?)`", advice):
                done = await asyncio.to_thread(
                    subprocess.run, ["sh", "-c", command], env=environment, capture_output=True
                )
                assert not done.returncode or (not skip_compaction and b"has been compacted" in done.stderr), done
            await says(leader, "cluster info", r"Healthy, leader.* \S+KiB")
            await leader.write("later")
            assert (await leader.info()).raft_term == term

    with EtcdServer(tmp_path / "etcd", quota_bytes=4 << 20) as etcd:
        asyncio.run(scenario(etcd))
