"""The guarantees of store watches and signals."""

import asyncio

import pytest

from orch_manager.store.changes import Action, Event
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.store.watch import Resync
from orch_proto.objects_pb2 import Node, Service, Task
from support.store.bench import StoreBench
from support.store.objects import create, move, remove, service, task


def test_events_carry_old_and_new_versions(bench: StoreBench) -> None:
    """A watch delivers each committed change in order, with the old and new object."""

    async def body(store: Store) -> None:
        with store.watch(Task) as watch:
            await store.update(create(task("t1", node_id="n1"), service("s1", "web")), reason="test")
            await store.update(move("t1", "n2"), reason="test")
            await store.update(lambda tx: tx.delete(Task, "t1"), reason="test")
            seen = [await anext(watch) for _ in range(3)]
        assert [item.action for item in seen if isinstance(item, Event)] == [
            Action.CREATED,
            Action.UPDATED,
            Action.DELETED,
        ]
        first, second, third = (item for item in seen if isinstance(item, Event))
        assert isinstance(second.old, Task)
        assert isinstance(second.new, Task)
        assert (second.old.node_id, second.new.node_id) == ("n1", "n2")
        assert first.old is None
        assert third.new is None
        assert third.old is second.new
        assert first.index < second.index < third.index == store.index

    bench.run(body)


def test_watch_filters_events(bench: StoreBench) -> None:
    """Events are filtered by kind and predicate. A watch without kinds receives all of them."""

    def on_node(event: Event) -> bool:
        return isinstance(event.new, Task) and event.new.node_id == "n1"

    async def body(store: Store) -> None:
        with store.watch() as everything, store.watch(Task, predicate=on_node) as some, store.watch(Node) as none:
            await store.update(
                create(task("t1", node_id="n1"), task("t2", node_id="n2"), service("s1", "web")), reason="test"
            )
            assert [item.object_id for item in everything.drain() if isinstance(item, Event)] == ["t1", "t2", "s1"]
            assert [item.object_id for item in some.drain() if isinstance(item, Event)] == ["t1"]
            assert none.drain() == []

    bench.run(body)


def test_a_refused_write_has_no_events(bench: StoreBench) -> None:
    """Watchers see only committed changes."""

    def failing(tx: Transaction) -> None:
        tx.create(task("t1"))
        raise RuntimeError("no")

    async def body(store: Store) -> None:
        with store.watch() as watch:
            with pytest.raises(RuntimeError):
                await store.update(failing, reason="test")
            assert watch.drain() == []

    bench.run(body)


def test_view_and_watch_are_consistent(bench: StoreBench) -> None:
    """Applying a watch's events to its initial view reproduces the current state."""

    async def body(store: Store) -> None:
        async def write(writer: int) -> None:
            for number in range(40):
                await store.update(create(task(f"t{writer}.{number}")), reason="test")
                if number % 3:
                    await store.update(remove(f"t{writer}.{number}"), reason="test")

        writers = [asyncio.create_task(write(writer)) for writer in range(5)]
        for _ in range(30):
            await asyncio.sleep(0)
        tasks, watch = store.all(Task), store.watch(Task)
        known = {item.id: item for item in tasks}
        await asyncio.gather(*writers)
        for event in watch.drain():
            assert isinstance(event, Event)
            assert known.get(event.object_id) is event.old
            if isinstance(event.new, Task):
                known[event.object_id] = event.new
            else:
                del known[event.object_id]
        assert known == {item.id: item for item in store.all(Task)}
        watch.close()

    bench.run(body)


def test_slow_watcher_gets_resync(bench: StoreBench) -> None:
    """A watcher whose queue overflows gets a Resync, followed by later events."""

    async def body(store: Store) -> None:
        with store.watch(Task, queue_events=10) as watch:
            for number in range(11):
                await store.update(create(task(f"t{number}")), reason="test")
            lost_at = store.index
            await store.update(create(task("t11")), reason="test")
            resync = await anext(watch)
            assert isinstance(resync, Resync)
            assert resync.index >= lost_at
            await store.update(create(task("t12")), reason="test")
            event = await anext(watch)
            assert isinstance(event, Event)
            assert event.object_id == "t12"

    bench.run(body)


def test_a_watch_ends_with_the_store_or_when_closed(bench: StoreBench) -> None:
    """`async for` over a watch ends after its last event when the watch or the store is closed."""

    async def body() -> None:
        store = bench.store()
        await store.start()
        watch, closed = store.watch(Task), store.watch(Task)
        closed.close()
        await store.update(create(task("t1")), reason="test")
        await store.stop()
        assert [item.object_id async for item in watch if isinstance(item, Event)] == ["t1"]
        assert [item async for item in closed] == []

    asyncio.run(body())


def test_a_signal_coalesces(bench: StoreBench) -> None:
    """A signal wakes once for any number of changes, and reports the subscribed kinds that changed."""

    async def body(store: Store) -> None:
        signal = store.signal(Task, Node)
        assert await signal.wait(timeout_s=0.01) == frozenset()
        waiter = asyncio.create_task(signal.wait())
        await store.update(create(*(task(f"t{number}") for number in range(50)), service("s1", "web")), reason="test")
        assert await waiter == {Task}
        await store.update(create(Node(id="n1")), reason="test")
        await store.update(create(task("t99")), reason="test")
        assert await signal.wait() == {Task, Node}
        assert signal.take() == frozenset()
        signal.close()
        assert await signal.wait() == frozenset()

    bench.run(body)


def test_a_restored_snapshot_makes_watchers_read_again(bench: StoreBench) -> None:
    """When the whole state is replaced, each watch gets a Resync and each signal wakes."""

    async def body() -> None:
        store = bench.store()
        await store.start()
        await store.update(create(task("t1")), reason="test")
        await store.stop()
        other = bench.store()
        watch, signal = other.watch(Task), other.signal(Service)
        path = bench.directory.parent / "snapshot"
        with path.open("wb") as stream:
            store.snapshot()(stream)
        with path.open("rb") as stream:
            other.restore(stream)()
        assert watch.drain() == [Resync(store.index)]
        assert signal.take() == {Service}
        assert [item.id for item in other.all(Task)] == ["t1"]

    asyncio.run(body())


def test_every_visible_change_has_its_own_version(bench: StoreBench) -> None:
    """Neither concurrent writers nor a transaction that writes an object twice show two states with one version."""

    def move_twice(tx: Transaction) -> None:
        move("t1", "intermediate")(tx)
        move("t1", "c")(tx)

    async def body(store: Store) -> None:
        writers = (create(task("t1", node_id="a")), move("t1", "b"), move_twice, move("t1", "d"))
        with store.watch(Task) as watch:
            await asyncio.gather(*(store.update(writer, reason="test") for writer in writers))
            seen = [item.new for item in watch.drain() if isinstance(item, Event) and isinstance(item.new, Task)]
        versions = [item.meta.version_index for item in seen]
        assert versions == sorted(set(versions))
        assert [item.node_id for item in seen] == ["a", "b", "c", "d"]

    bench.run(body)
