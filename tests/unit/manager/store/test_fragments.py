"""Transactions that span several log entries are atomic."""

import asyncio
import io

import pytest

from orch_manager.store.store import Store
from orch_proto.objects_pb2 import Config, Task
from orch_proto.specs_pb2 import ConfigSpec
from support.store.bench import StoreBench
from support.store.objects import create, task

Log = list[tuple[int, bytes]]
CONFIGS = [Config(id=f"c{number}", spec=ConfigSpec(data=bytes([number]) * 900_000)) for number in range(3)]


def has_configs(store: Store) -> bool:
    return [config.spec for config in store.all(Config)] == [item.spec for item in CONFIGS]


@pytest.fixture
def entries(bench: StoreBench, monkeypatch: pytest.MonkeyPatch) -> Log:
    """The log of a small write, a write in three fragments, and another small write."""
    log: Log = []
    apply = Store.apply

    def record(store: Store, index: int, term: int, data: bytes) -> object:
        log.append((index, data))
        return apply(store, index, term, data)

    async def write(store: Store) -> None:
        writes = create(task("t1")), create(*CONFIGS), create(task("t2"))
        await asyncio.gather(*(store.update(write, reason="test") for write in writes))

    with monkeypatch.context() as patch:
        patch.setattr(Store, "apply", record)
        bench.run(write)
    assert len(log) == 5
    return log


@pytest.mark.usefixtures("entries")
def test_a_large_transaction_survives_a_restart(bench: StoreBench) -> None:
    """A fragmented transaction and the small ones queued with it survive a restart."""

    async def read(store: Store) -> None:
        assert has_configs(store)
        assert len(store.all(Task)) == 2

    bench.run(read)


def test_a_snapshot_between_fragments_loses_nothing(bench: StoreBench, entries: Log) -> None:
    """Nothing is visible before the last fragment, and a member restored at any point gets everything."""
    store = bench.store()
    for index, entry in entries[:4]:
        assert not store.all(Config)
        store.apply(index, 1, entry)
        stream = io.BytesIO()
        store.snapshot()(stream)
        store = bench.store()
        store.restore(io.BytesIO(stream.getvalue()))()
    assert has_configs(store)


def test_an_interrupted_transaction_changes_nothing(bench: StoreBench, entries: Log) -> None:
    """A write of the next leader discards the fragments, even if the remaining ones still arrive."""
    store = bench.store()
    for index, position in enumerate((0, 1, 4, 2, 3), entries[0][0]):
        store.apply(index, 1, entries[position][1])
    assert not store.all(Config)
    assert len(store.all(Task)) == 2
