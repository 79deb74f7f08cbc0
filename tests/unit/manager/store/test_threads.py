"""Work in other threads sees one state, takes turns by owner, and lets the event loop run."""

import asyncio
import random
import threading
from collections.abc import Awaitable, Callable
from operator import methodcaller

from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import Task
from support.simulation.memory_datastore import MemoryDatastore, SharedLog


class Gate:
    """Holds a thread until the event loop lets it continue."""

    def __init__(self) -> None:
        self._reached, self.opened = threading.Event(), threading.Event()

    def hold(self) -> None:
        self._reached.set()
        assert self.opened.wait(20)

    async def reached(self) -> None:
        assert await asyncio.to_thread(self._reached.wait, 20)


def with_store(scenario: Callable[[Store], Awaitable[None]]) -> None:
    async def run() -> None:
        store = Store(lambda machine: MemoryDatastore(SharedLog(), machine, random.Random(1)))
        await store.start()
        try:
            await scenario(store)
        finally:
            await store.stop()

    asyncio.run(run())


def test_a_reader_does_not_see_later_writes() -> None:
    """Creations, updates and deletions stay hidden from it, by ID and by index, but not from the event loop."""

    def change(transaction: Transaction) -> None:
        moved = transaction.edit(Task, "a")
        moved.node_id = "other"
        transaction.update(moved)
        transaction.delete(Task, "b")
        transaction.create(Task(id="c", node_id="n"))

    async def scenario(store: Store) -> None:
        for name in "ab":
            await store.update(methodcaller("create", Task(id=name, node_id="n")), reason="test")
        gate, index = Gate(), store.index

        def read() -> object:
            gate.hold()
            return store.index, sorted(task.id for task in store.find(Task, node_id="n")), store.get(Task, "c")

        reading = asyncio.create_task(store.read_in_thread("", read))
        await gate.reached()
        await store.update(change, reason="test", in_thread=True)
        await store.update(methodcaller("delete", Task, "a"), reason="test")
        assert [task.id for task in store.all(Task)] == ["c"]
        gate.opened.set()
        assert await reading == (index, ["a", "b"], None)

    with_store(scenario)


def test_an_owner_cannot_take_more_threads_by_cancelling() -> None:
    """The owner's next function waits for the cancelled one. Other owners do not."""

    async def scenario(store: Store) -> None:
        gate = Gate()
        first = asyncio.create_task(store.read_in_thread("rita", gate.hold))
        await gate.reached()
        first.cancel()
        second = asyncio.create_task(store.read_in_thread("rita", gate.opened.is_set))
        for owner in ("dave", ""):
            await store.read_in_thread(owner, int)
        gate.opened.set()
        assert await second

    with_store(scenario)


def test_a_write_does_not_time_out_while_its_thread_runs() -> None:
    """Otherwise its caller would continue while the thread still uses the caller's data."""

    async def scenario(store: Store) -> None:
        gate = Gate()

        def write(transaction: Transaction) -> None:
            transaction.create(Task(id="a"))
            gate.hold()

        writing = asyncio.create_task(store.update(write, reason="test", in_thread=True))
        await gate.reached()
        store._expire(store._waiting[0], 20)
        gate.opened.set()
        await writing
        assert store.all(Task)

    with_store(scenario)
