"""The guarantees of store writes."""

import asyncio
import time
from unittest import mock

import pytest

from orch_consensus.errors import DatastoreStopped, NotLeader, ProposalOutcomeUnknown
from orch_manager.store.errors import (
    DuplicateId,
    NameTaken,
    ObjectMutated,
    ObjectNotFound,
    StoreBusy,
    TransactionTooLarge,
    UnknownIndex,
    VersionConflict,
)
from orch_manager.store.store import _BATCH_BUDGET_S, Store
from orch_manager.store.transaction import Transaction
from orch_manager.store.write_tracking import observed_writes
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Stack, Task
from support.store.bench import StoreBench
from support.store.objects import create, move, service, task

Named = Stack | Service | Network | Secret | Config


def test_a_write_is_visible_when_it_returns_and_after_a_restart(bench: StoreBench) -> None:
    """A write is readable as soon as `update` returns, and after a restart."""

    async def write(store: Store) -> None:
        await store.update(create(service("s1", "web"), task("t1", "s1", 1)), reason="test")
        written = store.get(Service, "s1")
        assert written is not None
        assert written.spec.annotations.name == "web"
        assert written.meta.version_index == store.index
        assert written.meta.created_at_unix_ms == written.meta.updated_at_unix_ms == bench.clock.now_unix_ms

    async def read(store: Store) -> None:
        assert [item.id for item in store.find(Service, name="web")] == ["s1"]
        assert [item.id for item in store.find(Task, slot=("s1", 1))] == ["t1"]
        assert store.get(Task, "t2") is None

    bench.run(write)
    bench.run(read)


def test_transactions_are_isolated(bench: StoreBench) -> None:
    """A transaction finds its writes by ID and index, while other readers see the previous state."""

    async def body(store: Store) -> None:
        await store.update(create(task("t1", node_id="n1"), task("t2", node_id="n1")), reason="test")

        def function(tx: Transaction) -> None:
            moved = tx.edit(Task, "t1")
            moved.node_id = "n2"
            tx.update(moved)
            tx.create(task("t3", node_id="n1"))
            tx.delete(Task, "t2")
            assert [item.id for item in tx.find(Task, node_id="n1")] == ["t3"]
            assert [item.id for item in tx.find(Task, node_id="n2")] == ["t1"]
            assert sorted(item.id for item in tx.all(Task)) == ["t1", "t3"]
            assert tx.get(Task, "t2") is None
            assert sorted(item.id for item in store.find(Task, node_id="n1")) == ["t1", "t2"]

        await store.update(function, reason="test")
        assert [item.id for item in store.find(Task, node_id="n1")] == ["t3"]

    bench.run(body)


def test_exception_rolls_back_one_transaction(bench: StoreBench) -> None:
    """An exception reverts the function's writes and reaches only its caller. The rest of the batch commits."""

    async def body(store: Store) -> None:
        await store.update(create(task("t0", node_id="n1")), reason="test")

        def failing(tx: Transaction) -> None:
            tx.create(task("half"))
            tx.update(moved := tx.edit(Task, "t0"))
            moved = tx.edit(Task, "t0")
            moved.node_id = "n9"
            tx.update(moved)
            tx.delete(Task, "t0")
            raise RuntimeError("changed my mind")

        before, broken, after = await asyncio.gather(
            store.update(create(task("t1")), reason="test"),
            store.update(failing, reason="test"),
            store.update(move("t0", "n2"), reason="test"),
            return_exceptions=True,
        )
        assert before is None
        assert after is None
        assert isinstance(broken, RuntimeError)
        assert sorted(item.id for item in store.all(Task)) == ["t0", "t1"]
        assert [item.id for item in store.find(Task, node_id="n2")] == ["t0"]
        assert store.find(Task, node_id="n9") == []

    bench.run(body)


def test_queued_writers_are_batched(bench: StoreBench) -> None:
    """Queued functions see earlier writes, and share an entry if they write different objects."""

    async def body(store: Store) -> None:
        def count(tx: Transaction) -> int:
            number = len(tx.all(Task)) + 1
            tx.create(task(f"t{number}"))
            return number

        index = store.index
        results = await asyncio.gather(*(store.update(count, reason="test") for _ in range(150)))
        assert results == list(range(1, 151))
        assert len(store.all(Task)) == 150
        # The first write may get its own entry. The others must be batched.
        assert store.index - index <= 5

    bench.run(body)


def test_slow_writers_do_not_share_an_entry(bench: StoreBench) -> None:
    """A batch ends when its time is up, so that the event loop can send heartbeats."""

    def write_slowly(tx: Transaction) -> None:
        time.sleep(2 * _BATCH_BUDGET_S)
        tx.create(task(f"t{len(tx.all(Task))}"))

    async def body(store: Store) -> None:
        with mock.patch("orch_manager.store.store._BATCH_BUDGET_S", _BATCH_BUDGET_S):  # the harness lifts the limit
            await asyncio.gather(*(store.update(write_slowly, reason="test") for _ in range(5)))
        assert len({each.meta.version_index for each in store.all(Task)}) == 5

    bench.run(body)


def test_an_update_of_an_old_version_is_refused(bench: StoreBench) -> None:
    """A stale copy cannot overwrite a newer change, even within one batch."""

    async def body(store: Store) -> None:
        await store.update(create(task("t1")), reason="test")
        stored = store.get(Task, "t1")
        assert stored is not None

        def based_on_stored(node_id: str) -> Task:
            changed = Task()
            changed.CopyFrom(stored)
            changed.node_id = node_id
            return changed

        outcomes = await asyncio.gather(
            store.update(lambda tx: tx.update(based_on_stored("n1")), reason="test"),
            store.update(lambda tx: tx.update(based_on_stored("n2")), reason="test"),
            return_exceptions=True,
        )
        assert outcomes[0] is None
        assert isinstance(outcomes[1], VersionConflict)
        with pytest.raises(VersionConflict, match="read it again and repeat the change"):
            await store.update(lambda tx: tx.update(based_on_stored("n3")), reason="test")
        assert [item.id for item in store.find(Task, node_id="n1")] == ["t1"]

        def notices_at_once(tx: Transaction) -> None:
            with pytest.raises(VersionConflict):
                tx.update(based_on_stored("n4"))

        await store.update(notices_at_once, reason="test")

    bench.run(body)


def test_store_sets_timestamps_and_versions(bench: StoreBench) -> None:
    """The store keeps the creation time and advances the update time and version, ignoring the caller's values."""

    async def body(store: Store) -> None:
        forged = task("t1")
        forged.meta.version_index = 12345
        forged.meta.created_at_unix_ms = 1
        await store.update(create(forged), reason="test")
        first = store.get(Task, "t1")
        assert first is not None
        bench.clock.now_unix_ms += 5000

        def forge(tx: Transaction) -> None:
            changed = tx.edit(Task, "t1")
            changed.meta.created_at_unix_ms = 7
            tx.update(changed)

        await store.update(forge, reason="test")
        second = store.get(Task, "t1")
        assert second is not None
        assert first.meta.created_at_unix_ms == second.meta.created_at_unix_ms == 1_000_000
        assert second.meta.updated_at_unix_ms == 1_005_000
        assert second.meta.version_index > first.meta.version_index

    bench.run(body)


@pytest.mark.parametrize("kind", [Stack, Service, Network, Secret, Config])
def test_names_are_unique_within_a_kind(bench: StoreBench, kind: type[Named]) -> None:
    """A duplicate name is rejected on creation and on renaming. A released name can be reused."""

    def give_name(item: Named, name: str) -> Named:
        (item.annotations if isinstance(item, Stack) else item.spec.annotations).name = name
        return item

    def rename(tx: Transaction) -> None:
        tx.update(give_name(tx.edit(kind, "b"), "one"))

    def swap(tx: Transaction) -> None:
        tx.delete(kind, "a")
        tx.create(give_name(kind(id="c"), "one"))

    async def body(store: Store) -> None:
        await store.update(create(give_name(kind(id="a"), "one"), give_name(kind(id="b"), "two")), reason="test")
        with pytest.raises(NameTaken, match="a has this name") as caught:
            await store.update(create(give_name(kind(id="c"), "one")), reason="test")
        assert caught.value.existing_id == "a"
        with pytest.raises(NameTaken):
            await store.update(rename, reason="test")
        await store.update(swap, reason="test")
        assert [item.id for item in store.find(kind, name="one")] == ["c"]

    bench.run(body)


def test_nodes_may_share_a_hostname(bench: StoreBench) -> None:
    """The store does not require host names to be unique."""

    async def body(store: Store) -> None:
        first, second = Node(id="n1"), Node(id="n2")
        first.description.hostname = second.description.hostname = "host"
        await store.update(create(first, second), reason="test")
        assert [node.id for node in store.find(Node, hostname="host")] == ["n1", "n2"]

    bench.run(body)


def test_impossible_changes_are_refused(bench: StoreBench) -> None:
    """A duplicate ID, a missing object and a missing ID each raise their own error."""

    async def body(store: Store) -> None:
        await store.update(create(task("t1")), reason="test")
        with pytest.raises(DuplicateId):
            await store.update(create(task("t1")), reason="test")
        with pytest.raises(ObjectNotFound):
            await store.update(move("t2", "n1"), reason="test")
        with pytest.raises(ObjectNotFound):
            await store.update(lambda tx: tx.update(task("t2")), reason="test")
        with pytest.raises(ObjectNotFound):
            await store.update(lambda tx: tx.delete(Task, "t2"), reason="test")
        with pytest.raises(ValueError, match="without an ID"):
            await store.update(create(task("")), reason="test")
        with pytest.raises(UnknownIndex, match="desired_state, node_id, service_id, slot, stack_id"):
            store.find(Task, colour="blue")

        async def later(tx: Transaction) -> None:
            tx.create(task("t3"))

        with pytest.raises(TypeError, match="must not be async"):
            await store.update(later, reason="test")  # type: ignore[unused-coroutine]  # what is refused
        for in_thread in (False, True):
            with pytest.raises(RuntimeError, match="StopIteration"):
                await store.update(lambda _tx: next(iter(())), reason="test", in_thread=in_thread)

    bench.run(body)


def test_a_large_transaction_stays_whole(bench: StoreBench) -> None:
    """A transaction with thousands of changes commits under a single version."""

    async def body(store: Store) -> None:
        await store.update(create(*(task(f"t{n}", "s1", n) for n in range(5000))), reason="deploy")
        assert {item.meta.version_index for item in store.all(Task)} == {store.index}

    bench.run(body)


def test_a_transaction_over_the_limit_is_refused(bench: StoreBench) -> None:
    """A transaction over 80 MiB is rejected with its size and the limit. Later writes succeed."""

    async def body(store: Store) -> None:
        big = Config(id="c1")
        big.spec.data = bytes(80 << 20)
        with pytest.raises(TransactionTooLarge, match="the limit is 83886080 bytes"):
            await store.update(create(big), reason="test")
        await store.update(create(Config(id="c1")), reason="test")

    bench.run(body)


def test_writers_that_do_not_fit_into_one_entry_are_all_written(bench: StoreBench) -> None:
    """Waiting transactions that together are over the limit go into several entries."""

    def config(number: int) -> Config:
        item = Config(id=f"c{number}")
        item.spec.data = bytes(700_000)
        return item

    async def body(store: Store) -> None:
        await asyncio.gather(*(store.update(create(config(number)), reason="test") for number in range(7)))
        assert len(store.all(Config)) == 7

    bench.run(body)


def test_editing_a_stored_object_in_place_is_noticed(bench: StoreBench) -> None:
    """Passing the stored object to `update` is rejected, and in-place changes are detected."""

    async def body(store: Store) -> None:
        await store.update(create(task("t1")), reason="test")
        stored = store.get(Task, "t1")
        assert stored is not None
        with pytest.raises(ObjectMutated):
            await store.update(lambda tx: tx.update(stored), reason="test")
        stored.node_id = "edited"
        with pytest.raises(ObjectMutated, match="task t1 was edited in place"):
            store.check_unmodified()
        stored.node_id = ""

    bench.run(body)


def test_written_objects_are_copied(bench: StoreBench) -> None:
    """Modifying an object after writing it does not affect the store."""

    async def body(store: Store) -> None:
        own = task("t1", node_id="n1")

        def function(tx: Transaction) -> None:
            tx.create(own)
            own.node_id = "n2"
            assert tx.edit(Task, "t1").node_id == "n1"
            copy = tx.edit(Task, "t1")
            copy.slot = 1
            tx.update(copy)
            copy.slot = 2
            assert tx.edit(Task, "t1").slot == 1

        await store.update(function, reason="test")
        own.node_id = "n3"
        stored = store.get(Task, "t1")
        assert stored is not None
        assert (stored.node_id, stored.slot) == ("n1", 1)

    bench.run(body)


def test_a_read_only_function_writes_nothing(bench: StoreBench) -> None:
    """A function without changes returns its result and costs no log entry."""

    async def body(store: Store) -> None:
        before = store.datastore.status().last_index
        assert await store.update(lambda tx: len(tx.all(Task)), reason="look") == 0
        assert store.datastore.status().last_index == before

    bench.run(body)


def test_a_stopped_store_refuses_writes(bench: StoreBench) -> None:
    """A store that is not running rejects writes but still serves reads."""

    async def body() -> None:
        store = bench.store()
        with pytest.raises(DatastoreStopped, match="not started"):
            await store.update(create(task("t1")), reason="test")
        await store.start()
        await store.update(create(task("t1")), reason="test")
        await store.stop()
        with pytest.raises(DatastoreStopped, match="stopped"):
            await store.update(create(task("t2")), reason="test")
        assert store.get(Task, "t1") is not None

    asyncio.run(body())


def test_writes_time_out(bench: StoreBench) -> None:
    """A write that times out in the queue had no effect. One that times out in flight has an unknown outcome."""

    async def body(store: Store) -> None:
        proposed, held = asyncio.Event(), asyncio.Event()
        propose = store.datastore.propose

        async def slow(data: bytes, *, timeout_s: float) -> object:
            proposed.set()
            await held.wait()
            return await propose(data, timeout_s=max(timeout_s, 20))

        store.datastore.propose = slow  # type: ignore[method-assign,assignment]  # a slow disk, seen from above
        under_way = asyncio.create_task(store.update(create(task("t1")), reason="test", timeout_s=0.1))
        await proposed.wait()
        waiting = asyncio.create_task(store.update(create(task("t2")), reason="test", timeout_s=0.1))
        with pytest.raises(ProposalOutcomeUnknown):
            await under_way
        with pytest.raises(StoreBusy, match="nothing was written"):
            await waiting
        held.set()
        await store.update(create(task("t3")), reason="test")
        assert sorted(item.id for item in store.all(Task)) == ["t1", "t3"]

    bench.run(body)


def drop_next_result(store: Store, *, arrives_late: bool) -> list[asyncio.Task[object]]:
    """Drops the result of the next proposal. Its entry is proposed either now or later."""
    propose = store.datastore.propose
    lost: list[asyncio.Task[object]] = []

    async def forgetful(data: bytes, *, timeout_s: float) -> object:
        store.datastore.propose = propose  # type: ignore[method-assign]  # only this once

        def send() -> None:
            lost.append(asyncio.create_task(propose(data, timeout_s=timeout_s)))

        if arrives_late:
            asyncio.get_running_loop().call_soon(send)
        else:
            send()
            await asyncio.sleep(0)
        raise ProposalOutcomeUnknown("the test says so")

    store.datastore.propose = forgetful  # type: ignore[method-assign,assignment]  # an answer lost on its way
    return lost


def test_after_an_unknown_outcome_the_log_settles_first(bench: StoreBench) -> None:
    """After a write with an unknown outcome, the next function sees it if it was committed."""

    async def body(store: Store) -> None:
        await store.update(create(task("t1")), reason="test")
        lost = drop_next_result(store, arrives_late=False)
        with pytest.raises(ProposalOutcomeUnknown):
            await store.update(move("t1", "n1"), reason="test")
        assert await store.update(lambda tx: tx.edit(Task, "t1").node_id, reason="test") == "n1"
        await asyncio.gather(*lost)

    bench.run(body)


def test_conflicting_transaction_is_rejected_on_apply(bench: StoreBench) -> None:
    """A transaction is rejected as a whole if a conflicting write commits before its entry."""

    async def body(store: Store) -> None:
        await store.update(create(task("t1")), reason="test")
        lost = drop_next_result(store, arrives_late=True)
        with pytest.raises(ProposalOutcomeUnknown):
            await store.update(move("t1", "n1"), reason="test")

        def two_changes(tx: Transaction) -> None:
            tx.create(task("t2"))
            move("t1", "n2")(tx)

        with pytest.raises(VersionConflict):
            await store.update(two_changes, reason="test")
        await asyncio.gather(*lost)
        assert [item.id for item in store.find(Task, node_id="n1")] == ["t1"]
        assert store.get(Task, "t2") is None, "half of a refused transaction was written"

    bench.run(body)


def test_dependent_error_waits_for_commit(bench: StoreBench) -> None:
    """An error caused by an earlier write in the batch is delivered only after that write commits."""

    async def body(store: Store) -> None:
        propose, held = store.datastore.propose, asyncio.Event()

        async def slow(data: bytes, *, timeout_s: float) -> object:
            await held.wait()
            return await propose(data, timeout_s=timeout_s)

        store.datastore.propose = slow  # type: ignore[method-assign,assignment]  # a slow disk, seen from above
        first = asyncio.create_task(store.update(create(task("t1")), reason="test"))
        second = asyncio.create_task(store.update(create(task("t1")), reason="test"))
        await asyncio.sleep(0.05)
        assert not second.done()
        held.set()
        await first
        with pytest.raises(DuplicateId):
            await second

    bench.run(body)


def test_dependent_error_is_retried_if_write_is_lost(bench: StoreBench) -> None:
    """A function that failed because of a lost write runs again. Without a leader, its error is not delivered."""

    async def body(store: Store) -> None:
        propose = store.datastore.propose
        errors = [ProposalOutcomeUnknown("the test says so"), NotLeader(None, 1)]

        async def losing(data: bytes, *, timeout_s: float) -> object:
            store.datastore.propose = propose  # type: ignore[method-assign]  # only this once
            raise errors.pop(0)

        store.datastore.propose = losing  # type: ignore[method-assign,assignment]  # an entry that is lost
        both = (store.update(create(task("t1")), reason="test") for _ in range(2))
        first, second = await asyncio.gather(*both, return_exceptions=True)
        assert isinstance(first, ProposalOutcomeUnknown)
        assert second is None
        assert store.get(Task, "t1") is not None
        store.datastore.propose = losing  # type: ignore[method-assign,assignment]  # an entry that is lost
        both = (store.update(create(task("t2")), reason="test") for _ in range(2))
        assert [type(item) for item in await asyncio.gather(*both, return_exceptions=True)] == [NotLeader, NotLeader]

    bench.run(body)


def test_writes_are_tracked_per_call(bench: StoreBench) -> None:
    """A call can tell whether it has written, including through tasks that it spawned."""

    async def body(store: Store) -> None:
        with observed_writes() as writes:
            await store.update(lambda tx: tx.get(Task, "t1"), reason="test")
            assert not writes.any
            await asyncio.gather(store.update(create(task("t1")), reason="test"))
            assert writes.any
        with observed_writes() as writes:
            with pytest.raises(DuplicateId):
                await store.update(create(task("t1")), reason="test")
            assert not writes.any

    bench.run(body)
