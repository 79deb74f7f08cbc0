"""The etcd datastore when connections, leases and etcd's members fail."""

import asyncio
import signal
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from orch_consensus.datastore import Applied, MembershipAction, MembershipChange, Role
from orch_consensus.errors import MembershipError, NotLeader, ProposalError, ProposalOutcomeUnknown
from orch_etcd import coordinator, writer
from orch_etcd.directory import read_spec, write_spec
from orch_etcd.errors import Obsolete
from orch_etcd.keyspace import put
from orch_etcd.shared_state import Leader, SharedState
from support.consensus.clusters import TIMEOUT_S, check_outcomes, member, numbered, propose, running, write
from support.etcd.etcd_cluster import EtcdCluster
from support.etcd_server import EtcdServer
from support.paths import TESTS
from support.polling import until


@pytest.fixture
def on_three(tmp_path: Path) -> Iterator[EtcdCluster]:
    """A cluster on three members of etcd, with the default timers."""
    with EtcdServer(tmp_path / "etcd", members=3, tls=True, election_ms=1000) as etcd:
        yield EtcdCluster(tmp_path, etcd)


async def keep_writing(cluster: EtcdCluster, writes: dict[bytes, asyncio.Task[Applied]], rounds: int) -> None:
    """Writes to whoever leads until some rounds have succeeded, and records each attempt."""
    while rounds:
        leader = await cluster.leader()
        batch = {data: propose(leader, data) for data in numbered(len(writes) + 3)[-3:]}
        writes |= batch
        outcomes = await asyncio.gather(*batch.values(), return_exceptions=True)
        rounds -= isinstance(outcomes[0], Applied)


# ---- late and lost messages ----------------------------------------------------------------------


@pytest.mark.slow
@running
async def test_an_answer_that_comes_after_another_leader_applies_nothing_twice(cluster: EtcdCluster) -> None:
    """The late answer: a write is done, but another member leads before its caller learns of it."""
    old = await cluster.grow(2)
    cluster.hold_writes(1, answers=True)
    writes = {b"late": propose(old, b"late")}
    await until(lambda: cluster.machines[2].commands)
    cluster.expire(1)
    await until(lambda: cluster.datastores[2].status().role is Role.LEADER)
    await propose(cluster.datastores[2], b"after")
    cluster.heal()
    await check_outcomes(cluster, writes)
    assert await cluster.agree() == [b"late", b"after"]


@pytest.mark.slow
@running
async def test_an_answer_that_comes_after_following_applies_nothing_twice(
    cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The late answer, at its worst: the old leader has already applied its own entry as a follower."""
    old = await cluster.grow(2)
    append, may_answer = SharedState.append, asyncio.Event()

    async def answer_late(*arguments: Any) -> bool:
        succeeded = await append(*arguments)
        await may_answer.wait()
        return succeeded

    monkeypatch.setattr(writer, "_FINISH_S", 0)
    monkeypatch.setattr(SharedState, "append", answer_late)
    late = propose(old, b"late")
    await until(lambda: cluster.machines[2].commands)
    await old.transfer_leadership(2, timeout_s=TIMEOUT_S)
    assert cluster.machines[1].commands == [b"late"]
    may_answer.set()
    with pytest.raises(ProposalOutcomeUnknown):
        await late
    await propose(await cluster.leader(), b"after")
    assert await cluster.agree() == [b"late", b"after"]


@pytest.mark.slow
@running
async def test_a_write_that_arrives_after_an_election_is_refused(cluster: EtcdCluster) -> None:
    """A write that was held on its way cannot lengthen the log of the next leader."""
    old = await cluster.grow(2)
    cluster.hold_writes(1)
    late = propose(old, b"late")
    await cluster.write_is_held(1)
    cluster.expire(1)
    await until(lambda: cluster.datastores[2].status().role is Role.LEADER)
    cluster.heal()
    with pytest.raises((NotLeader, ProposalOutcomeUnknown)):
        await late
    await propose(await cluster.leader(), b"after")
    assert await cluster.agree() == [b"after"]


@pytest.mark.slow
@running
async def test_a_write_whose_answer_is_lost_is_acknowledged(cluster: EtcdCluster) -> None:
    """The repeated request fails, but the leader finds its record and keeps leading."""
    leader = await cluster.grow(2)
    cluster.hold_writes(1, answers=True)
    proposal = propose(leader, b"once")
    await until(lambda: cluster.machines[2].commands)
    cluster.cut(1)
    cluster.heal()
    assert (await proposal).term == (await propose(leader, b"next")).term
    assert await cluster.agree() == [b"once", b"next"]


@pytest.mark.slow
@running
async def test_a_snapshot_that_arrives_late_does_not_damage_the_next(
    cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot that takes effect while the next is being written deletes its parts. The next must then fail."""
    commit, write_parts, held = SharedState.commit_snapshot, SharedState.write_parts, []

    async def hold_first(*arguments: Any) -> Any:
        held.append(arguments)
        if len(held) == 1:
            raise Obsolete("etcd does not answer", "wait")
        return await commit(*arguments)

    async def deliver_afterwards(*arguments: Any) -> Any:
        manifest = await write_parts(*arguments)
        if held:
            await commit(*held[0])
        return manifest

    monkeypatch.setattr(SharedState, "commit_snapshot", hold_first)
    monkeypatch.setattr(SharedState, "write_parts", deliver_afterwards)
    leader = await cluster.grow(1)
    assert leader._coordinator.writer is not None
    for data in numbered(2):
        await propose(leader, data)
        await leader._coordinator.writer.save_snapshot(compact=False)
    await leader.stop()
    assert (await cluster.start(1)).status().problem is None
    assert cluster.machines[1].commands == numbered(2)


@running
@pytest.mark.parametrize("breaks", [20, pytest.param(400, marks=pytest.mark.long)])
async def test_connections_that_break_double_and_lose_nothing(cluster: EtcdCluster, breaks: int) -> None:
    """With all connections breaking every 50 ms, each write takes effect as its caller was told."""
    cluster.configure(snapshot_every_entries=100)
    await cluster.grow(2)
    writes: dict[bytes, asyncio.Task[Applied]] = {}

    async def disturb() -> None:
        for _ in range(breaks):
            await asyncio.sleep(0.05)
            for (proxy,) in cluster.proxies.values():
                proxy.break_connections()

    disturbing = asyncio.create_task(disturb())
    while not disturbing.done():
        await keep_writing(cluster, writes, 1)
    await check_outcomes(cluster, writes)


# ---- following -----------------------------------------------------------------------------------


@pytest.mark.slow
@running
@pytest.mark.parametrize("is_trimmed", [False, True])
async def test_a_follower_that_was_cut_off_misses_nothing_though_others_compact(
    cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch, *, is_trimmed: bool
) -> None:
    """Two clocks: others advance and compact etcd's revisions, which say nothing about the log's indexes."""
    monkeypatch.setattr(coordinator, "_POLL_S", 1000)
    cluster.configure(snapshot_every_entries=20 if is_trimmed else 1000)
    leader = await cluster.grow(2)
    before = await propose(leader, b"first")
    await cluster.agree()
    cluster.cut(2)
    async with cluster.direct() as state:
        for data in numbered(70):  # more than a page
            await state.client.transact([], [put(b"/somebody-else", data)])
            last = await propose(leader, data)
    assert last.index == before.index + 70
    cluster.heal(loses_history=True)
    assert await cluster.agree() == [b"first", *numbered(70)]
    assert bool(cluster.machines[2].restored) == is_trimmed
    await propose(leader, b"last")
    await until(lambda: cluster.machines[2].commands[-1] == b"last")


@pytest.mark.slow
@running
async def test_a_record_that_is_written_before_the_watch_starts_is_not_missed(
    cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower reads the log when its watch starts, and does not wait for its next poll."""
    monkeypatch.setattr(coordinator, "_POLL_S", 1000)
    leader = await cluster.grow(1)
    watch, may_watch = type(leader._connection.client).watch, asyncio.Event()

    async def start_late(client: Any, key: bytes, *arguments: Any) -> None:
        if key == cluster.keys.log:
            await may_watch.wait()
        await watch(client, key, *arguments)

    monkeypatch.setattr(type(leader._connection.client), "watch", start_late)
    await cluster.join(2)
    await cluster.datastores[2].read_barrier()
    await propose(leader, b"early")
    may_watch.set()
    await until(lambda: cluster.machines[2].commands)


# ---- leases and elections ------------------------------------------------------------------------


@pytest.mark.slow
@running
async def test_a_leader_that_is_cut_off_stops_leading_by_its_own_clock(cluster: EtcdCluster) -> None:
    """Leases: a leader that hears nothing steps down, and is replaced when its lease expires in etcd."""
    old = await cluster.grow(2)
    await cluster.datastores[2].stop()
    await old.stop()
    cluster.configure(lease_s=1)
    await cluster.start(1)
    writes: dict[bytes, asyncio.Task[Applied]] = {}
    await keep_writing(cluster, writes, 1)
    cluster.isolated.add(1)
    cluster.hold_writes(1)
    cluster.configure(lease_s=120)
    await cluster.start(2)
    await until(lambda: cluster.datastores[1].status().role is Role.FOLLOWER)
    await keep_writing(cluster, writes, 1)
    cluster.heal()
    await check_outcomes(cluster, writes)


@pytest.mark.slow
@running
async def test_a_lease_that_etcd_revokes_costs_only_an_election(cluster: EtcdCluster) -> None:
    """Leases: etcd has been known to revoke living ones. No write is lost, and their holders get new ones."""
    cluster.configure(lease_s=6)
    term = (await cluster.grow(2)).status().term
    writes: dict[bytes, asyncio.Task[Applied]] = {}
    writing = asyncio.create_task(keep_writing(cluster, writes, 10))
    await until(lambda: writes)
    for raft_id in (2, 1):
        cluster.expire(raft_id)
    await writing
    await keep_writing(cluster, writes, 1)
    await check_outcomes(cluster, writes)
    leader = await cluster.leader()
    assert leader.status().term > term
    await until(lambda: leader.status().peers[0].reachable)


@pytest.mark.slow
@running
async def test_a_restarted_leader_does_not_wait_for_its_former_lease(cluster: EtcdCluster) -> None:
    """A leader that ended without giving up its lease leads again as soon as it is back."""
    leader = await cluster.grow(1)
    leader._coordinator.lease.id = 0
    term = leader.status().term
    assert (await cluster.restart()).status().term > term


@pytest.mark.long
@running
async def test_a_paused_leader_writes_nothing_when_it_continues(cluster: EtcdCluster) -> None:
    """A leader's process is frozen until another leads. It then follows, and all that it acknowledged is there."""
    await cluster.grow(2)
    await cluster.stop()
    program = TESTS / "support/etcd/writing_member.py"
    child = await asyncio.create_subprocess_exec(
        sys.executable, program, cluster.path(1), stdout=asyncio.subprocess.PIPE
    )
    assert child.stdout is not None
    try:
        lines = [await child.stdout.readline() for _ in range(20)]
        child.send_signal(signal.SIGSTOP)
        await cluster.start(2)
        await propose(await cluster.leader(), b"after")
        child.send_signal(signal.SIGCONT)
        lines += [await child.stdout.readline() for _ in range(200)]
    finally:
        child.kill()
        await child.communicate()
    commands = await cluster.agree(2)
    assert lines[-1] == b"NotLeader\n"
    assert commands[-1] == b"after"
    assert {line.strip() for line in lines if line.startswith(b"child")} <= set(commands)


@pytest.mark.slow
@running
async def test_a_leader_that_does_not_listen_yet_is_left_alone(cluster: EtcdCluster) -> None:
    """A leader leads before it listens: refused connections only count after one that was accepted in its term."""
    leader = await cluster.grow(2)
    cluster.hold_writes(1)  # it could not object
    await asyncio.sleep(0.5)  # nothing is to happen
    assert cluster.datastores[2].status().leader_id == 1
    cluster.heal()
    connections: list[asyncio.StreamWriter] = []
    server = await asyncio.start_server(lambda _, connection: connections.append(connection), cluster.etcd.host, 0)
    moved = replace(member(1), address=f"{cluster.etcd.host}:{server.sockets[0].getsockname()[1]}")
    await leader.change_membership(MembershipChange(MembershipAction.UPDATE_ADDRESS, moved), timeout_s=TIMEOUT_S)
    await until(lambda: connections)
    cluster.cut(1)
    server.close()
    connections[0].close()
    assert (await cluster.leader()).status().member_id == 2


@pytest.mark.slow
@running
async def test_a_learner_that_is_made_the_leader_gives_way(cluster: EtcdCluster) -> None:
    """A transfer can cross the demotion of its target, which must not keep the voters from leading."""
    await cluster.grow(2)
    await cluster.change(MembershipAction.DEMOTE, 2)
    async with cluster.direct() as state:
        view = await state.view()
        await state.elect(view, Leader(2, view.term + 1, view.alive[2]))
    await until(lambda: cluster.datastores[1].status().term > view.term + 1)
    await propose(await cluster.leader(), b"next")


@pytest.mark.slow
@running
@pytest.mark.usefixtures("impatient")
async def test_a_leader_that_cannot_use_its_files_gives_way(cluster: EtcdCluster) -> None:
    """A manager that reaches etcd but cannot lead does not keep the others waiting by renewing its lease."""
    cluster.configure(lease_s=2)
    await cluster.grow(1)
    cluster.configure(lease_s=120)
    await cluster.join(2)
    (cluster.path(1) / "data.key").rename(cluster.path(1) / "elsewhere")
    cluster.cut(1)
    await cluster.problem(1, "the encryption key")
    cluster.heal()
    await propose(await cluster.leader(), b"next")
    (cluster.path(1) / "elsewhere").rename(cluster.path(1) / "data.key")
    assert await cluster.agree() == [b"next"]


# ---- closing connections -------------------------------------------------------------------------


@pytest.mark.slow
@running
@pytest.mark.usefixtures("impatient")
async def test_endpoints_change_under_writes(cluster: EtcdCluster) -> None:
    """Python's gRPC cancels the calls of a channel that is closed, so one is only closed when nobody uses it."""
    leader = await cluster.grow(1)
    spec = read_spec(cluster.path(1))
    writes: dict[bytes, asyncio.Task[Applied]] = {}
    for url in [cluster.etcd.endpoints[0], cluster.proxies[1][0].url] * 2:
        spec.endpoints[:] = [url]
        write_spec(cluster.path(1), spec)
        while leader.access.spec.endpoints != [url]:
            await keep_writing(cluster, writes, 1)
    await check_outcomes(cluster, writes)
    assert len(cluster.machines[1].commands) == len(writes)


@pytest.mark.slow
@running
async def test_endpoints_change_during_a_measurement(cluster: EtcdCluster) -> None:
    """Python's gRPC refuses calls on a channel that is closing, and a measurement makes several."""
    connection = (await cluster.grow(1))._connection
    cluster.hold_writes(1)
    measuring = asyncio.create_task(connection.monitor.measure(cluster.keys))
    await until(lambda: cluster.proxies[1][0].held_bytes["requests"])
    write_spec(cluster.path(1), cluster.access.spec)
    await connection.open()
    await asyncio.sleep(0)
    cluster.heal()
    await measuring


@pytest.mark.slow
@running
async def test_stopping_does_not_cancel_the_callers(cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python's gRPC: those who wait for etcd when the datastore stops get an error, and are not cancelled."""
    monkeypatch.setattr(writer, "_FINISH_S", 0)
    leader = await cluster.grow(2)
    cluster.hold_writes(1)
    calls = [
        propose(leader, b"x"),
        asyncio.create_task(leader.read_barrier()),
        asyncio.create_task(leader.transfer_leadership(2, timeout_s=TIMEOUT_S)),
    ]
    await cluster.write_is_held(1)
    await leader.stop()
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        assert isinstance(outcome, ProposalError | MembershipError)


# ---- etcd's members ------------------------------------------------------------------------------


@pytest.mark.slow
@running
async def test_a_member_that_accepts_connections_but_does_not_answer_is_left(on_three: EtcdCluster) -> None:
    """Writes and watches move to the next endpoint, and the leader stays."""
    cluster = on_three
    leader = await cluster.grow(2)
    term = leader.status().term
    for proxies in cluster.proxies.values():
        proxies[0].hold()
    assert (await propose(leader, b"x")).term == term
    await until(lambda: cluster.machines[2].commands)


@pytest.mark.long
@running
async def test_a_member_without_a_quorum_is_not_believed(on_three: EtcdCluster) -> None:
    """A member of etcd that is cut off from the others serves neither writes nor reads, and the error says why."""
    cluster = on_three
    leader = await cluster.grow(1)
    writes: dict[bytes, asyncio.Task[Applied]] = {}
    await keep_writing(cluster, writes, 3)
    cluster.etcd.pause(1, 2)
    writes[b"doubtful"] = propose(leader, b"doubtful")
    with pytest.raises(ProposalError):
        await leader.read_barrier()
    problem = await cluster.problem(1, "has no quorum")
    assert f"etcd at {cluster.proxies[1][0].url} " in problem.reason
    await cluster.problem(1, "start or reconnect more than half of etcd's members")
    cluster.etcd.resume(1, 2)
    await keep_writing(cluster, writes, 3)
    await check_outcomes(cluster, writes)


@pytest.mark.long
@running
@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_the_loss_of_any_member_of_etcd_loses_nothing(on_three: EtcdCluster, fault: str) -> None:
    """Leases: writes continue through etcd's own elections, with leases of the default length."""
    cluster, etcd = on_three, on_three.etcd
    cluster.configure(lease_s=writer.EtcdOptions().lease_s, snapshot_every_entries=50)
    await cluster.grow(3)
    writes: dict[bytes, asyncio.Task[Applied]] = {}
    for victim in (etcd.leader(), 0, 1, 2):
        writing = asyncio.create_task(keep_writing(cluster, writes, 20))
        await asyncio.to_thread(etcd.kill if fault == "kill" else etcd.pause, victim)
        await writing
        await asyncio.to_thread(etcd.start if fault == "kill" else etcd.resume, victim)
    await check_outcomes(cluster, writes)


@pytest.mark.slow
@running
@pytest.mark.usefixtures("impatient")
async def test_managers_outlast_etcd(on_own: EtcdCluster) -> None:
    """While etcd is down, managers keep running, or start without the state, and say why. They return with it."""
    cluster = on_own
    await write(await cluster.grow(2), numbered(10))
    for raft_id in (1, 2):
        write_spec(cluster.path(raft_id), cluster.access.spec)  # a proxy would accept connections
    await cluster.datastores[2].stop()
    cluster.etcd.kill()
    status = (await cluster.start(2)).status()
    assert (status.role, status.applied_index) == (Role.FOLLOWER, 0)
    for raft_id in (1, 2):
        await cluster.problem(raft_id, f"etcd at {cluster.etcd.endpoints[0]} refuses the connection; check the URL")
    cluster.etcd.start()
    await propose(await cluster.leader(), b"next")
    assert await cluster.agree() == [*numbered(10), b"next"]
    await until(lambda: not any(datastore.status().problem for datastore in cluster.datastores.values()))
