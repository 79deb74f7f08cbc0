"""Pausing the store and retiring its log, which is the commit point of a migration."""

import asyncio
import io
from dataclasses import replace

import pytest

from orch_consensus.errors import DatastoreFull, NotLeader
from orch_etcd.errors import QuotaExceeded
from orch_manager.store.errors import StorePaused
from orch_manager.store.store import Store
from orch_proto.objects_pb2 import Config
from support.store.bench import StoreBench


async def write(store: Store, name: str, timeout_s: float = 30) -> None:
    config = Config(id=name)
    config.spec.annotations.name = name
    await store.update(lambda transaction: transaction.create(config), reason="test", timeout_s=timeout_s)


def names(store: Store) -> set[str]:
    return {config.id for config in store.all(Config)}


def test_writes_wait_during_a_pause(bench: StoreBench) -> None:
    """A write during a pause succeeds afterwards. One that cannot wait fails without effect."""

    async def body(store: Store) -> None:
        async with store.paused() as index:
            patient = asyncio.create_task(write(store, "patient"))
            with pytest.raises(StorePaused):
                await write(store, "hasty", timeout_s=0.05)
            assert (await store.read_barrier(), store.index, patient.done()) == (index, index, False)
        await patient
        assert names(store) == {"patient"}

    bench.run(body)


def test_a_queued_write_times_out_while_etcd_is_full(bench: StoreBench, monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps its time limit, and fails with the datastore's problem."""

    async def body(store: Store) -> None:
        status = replace(store.datastore.status(), problem=QuotaExceeded())
        monkeypatch.setattr(store.datastore, "status", lambda: status)
        async with store.paused(), asyncio.timeout(5):
            with pytest.raises(DatastoreFull, match="etcd is out of space"):
                await write(store, "hasty", timeout_s=0.01)

    bench.run(body)


def test_a_retired_log_accepts_nothing(bench: StoreBench) -> None:
    """After retirement, waiting writes go to the next leader, reads wait, and a restart or snapshot changes nothing."""

    async def retire(store: Store) -> None:
        await write(store, "before")
        async with store.paused() as index:
            waiting = asyncio.create_task(write(store, "after"))
            await store.retire(index)
        with pytest.raises(NotLeader):
            await waiting
        assert (await store.datastore.propose(b"", timeout_s=30)).result is None
        assert store.index == index
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(store.read_barrier(), 0.05)

    async def restarted(store: Store) -> None:
        stream, copy = io.BytesIO(), bench.store()
        store.snapshot()(stream)
        copy.restore(io.BytesIO(stream.getvalue()))()
        assert store.is_retired
        assert copy.is_retired
        assert names(store) == names(copy) == {"before"}

    bench.run(retire)
    bench.run(restarted)


def test_a_late_retirement_has_no_effect(bench: StoreBench) -> None:
    """The log is not retired once another entry has followed the state that was copied."""

    async def body(store: Store) -> None:
        async with store.paused() as index:
            pass
        await write(store, "first")
        await store.retire(index)
        await write(store, "second")
        assert not store.is_retired

    bench.run(body)
