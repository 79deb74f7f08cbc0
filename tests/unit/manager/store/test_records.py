"""A log record holds only what the state does not have yet, and every manager rebuilds the whole object from it."""

import io

import pytest

from orch_manager.state.task_states import new_task
from orch_manager.store.changes import decode_entry, encode_entry
from orch_manager.store.errors import VersionConflict
from orch_manager.store.schema import StoreObject, copy_of
from orch_manager.store.store import Store
from orch_proto.objects_pb2 import CHANGE_ACTION_UPDATE, NODE_STATE_DOWN, Node, Service, StoreChanges, Task
from support.store.objects import create, encoded, no_datastore, service, write


def stored(store: Store, item: StoreObject) -> StoreObject:
    """Returns the stored version of an object, with the `meta` of `item`."""
    found = copy_of(store.get(type(item), item.id) or type(item)())
    found.meta.CopyFrom(item.meta)
    return found


def with_image(store: Store, image: str) -> Service:
    """Returns the service after a change in place, which keeps its `spec_version`."""
    edited = copy_of(store.all(Service)[0])
    edited.spec.task.container.image = image
    return edited


def task_of(owner: Service) -> Task:
    task = new_task(owner, 1, task_id="t1", now_ms=1)
    task.meta.SetInParent()
    return task


@pytest.fixture
def store() -> Store:
    store, web = Store(no_datastore, verify=True), service("s1", "web")
    web.spec.task.container.env.append("x" * 1000)
    web.spec.annotations.labels["note"] = "x" * 1000
    write(store, create(web))
    return store


def test_a_status_of_a_node_leaves_out_the_rest(store: Store) -> None:
    node = Node(id="n1", image_sources=["web"], reconcile_error="some")
    node.certificate.certificate_pem, node.description.hostname, node.status.message = b"x" * 1000, "y" * 200, "up"
    write(store, create(node))
    edited = copy_of(store.all(Node)[0])
    edited.status.state, edited.status.message, edited.reconcile_error = NODE_STATE_DOWN, "", ""
    edited.image_sources[:] = ["db"]
    assert write(store, lambda tx: tx.update(edited)) < 50
    assert stored(store, edited) == edited


def test_a_task_is_refused_if_its_service_has_changed_in_place(store: Store) -> None:
    late = encoded(store, create(task_of(store.all(Service)[0])))
    write(store, lambda tx: tx.update(with_image(store, "web:2")))
    [outcome] = store.apply(store.index + 1, 1, late) or ()
    assert isinstance(outcome, VersionConflict)
    assert not store.all(Task)


@pytest.mark.parametrize("is_service_first", [True, False])
@pytest.mark.parametrize("has_new_spec", [True, False])
def test_a_task_keeps_its_spec_while_its_service_changes(
    store: Store, *, is_service_first: bool, has_new_spec: bool
) -> None:
    edited = with_image(store, "web:2")
    task = task_of(edited if has_new_spec else store.all(Service)[0])
    items: list[StoreObject] = [edited, task] if is_service_first else [task, edited]
    write(store, lambda tx: [tx.stage(item) for item in items])
    assert stored(store, task) == task
    assert stored(store, edited) == edited


def test_the_log_and_snapshots_have_the_spec_of_each_revision_once(store: Store) -> None:
    """A task of a forgotten revision or service keeps its own."""
    first, second = store.all(Service)[0], with_image(store, "web:2")
    second.previous.spec.CopyFrom(first.spec)
    write(store, lambda tx: tx.update(second))
    owners = (first, second, with_image(store, "web:0"), service("gone", "gone"))
    tasks = [new_task(owner, 1, task_id=f"t{number}", now_ms=1) for number, owner in enumerate(owners)]
    assert [write(store, create(task)) > 1000 for task in tasks] == [False, False, True, False]
    assert [task.spec for task in store.all(Task)] == [task.spec for task in tasks]

    stream, restored = io.BytesIO(), Store(no_datastore)
    store.snapshot()(stream)
    assert stream.getvalue().count(b"x" * 1000) == 5  # the template and the label of two revisions, and web:0
    restored.restore(io.BytesIO(stream.getvalue()))()
    assert restored.all(Task) == store.all(Task)


#: The tag of field 2000, which no object has, and the start of a value that one more byte completes.
UNKNOWN_FIELDS = {
    "number": b"\x80\x7d",
    "double": b"\x81\x7d1234567",
    "text": b"\x82\x7d\x01",
    "float": b"\x85\x7d123",
}
#: Field 2001, with its value.
OTHER_UNKNOWN_FIELD = b"\x88\x7d\x07"


def node_with(fields: bytes) -> Node:
    node = Node.FromString(fields)
    node.id = "n1"
    node.meta.SetInParent()
    return node


@pytest.mark.parametrize("field", UNKNOWN_FIELDS.values(), ids=UNKNOWN_FIELDS.keys())
@pytest.mark.parametrize("is_cleared", [False, True])
def test_a_record_replaces_a_field_that_this_version_does_not_know(
    store: Store, field: bytes, *, is_cleared: bool
) -> None:
    """The field may be from a later version, or reserved. Its old values go, and other unknown fields stay."""
    write(store, create(node_with(field + b"a" + field + b"b" + OTHER_UNKNOWN_FIELD)))
    new_value = b"" if is_cleared else field + b"c"
    changes = StoreChanges()
    change = changes.changes.add(action=CHANGE_ACTION_UPDATE, cleared_fields=[2000])
    change.object.node.CopyFrom(node_with(new_value))
    change.object.node.meta.version_index = store.index
    assert store.apply(store.index + 1, 1, encode_entry([changes.SerializeToString()])) == (None,)
    expected = node_with(OTHER_UNKNOWN_FIELD + new_value)
    assert stored(store, expected).SerializeToString() == expected.SerializeToString()


@pytest.mark.parametrize("is_discarded", [False, True])
def test_an_update_neither_repeats_nor_revives_an_unknown_field(store: Store, *, is_discarded: bool) -> None:
    write(store, create(node_with(OTHER_UNKNOWN_FIELD)))
    edited = copy_of(store.all(Node)[0])
    edited.reconcile_error = "some"
    if is_discarded:
        edited.DiscardUnknownFields()
    write(store, lambda tx: tx.update(edited))
    assert stored(store, edited).SerializeToString() == edited.SerializeToString()


def test_a_task_may_inherit_a_field_that_this_version_does_not_know(store: Store) -> None:
    """A field that this version does read must not be left empty, so the manager stops instead."""
    task = task_of(store.all(Service)[0])

    def apply_inheriting(number: int) -> None:
        [changes] = decode_entry(encoded(store, create(task)))
        changes.changes[0].inherited_fields.append(number)
        store.apply(store.index + 1, 1, encode_entry([changes.SerializeToString()]))

    with pytest.raises(ValueError, match="inherits service_name"):
        apply_inheriting(Task.SERVICE_NAME_FIELD_NUMBER)
    apply_inheriting(2000)
    assert stored(store, task) == task
