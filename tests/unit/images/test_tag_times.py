"""The store records when each tag was assigned, so that a deploy can choose between nodes."""

from orch_images import reference
from orch_images.model import ConfigDocument, ImageConfig, write_config
from orch_images.store import ImageStore


def add(store: ImageStore, user: str, copied_at: int | None = None) -> str:
    raw = write_config(ConfigDocument(ImageConfig(user=user), (), (), ""))
    return store.register(raw, references=[reference.parse("web:1")], tagged_at_unix_ms=copied_at).id


def test_every_assignment_advances_the_time(store: ImageStore) -> None:
    """That includes a fully cached rebuild, even after a copy from a node whose clock is ahead."""
    future = 2**50
    image_id = add(store, "a", copied_at=future)
    assert store.tagged_at_unix_ms("web:1") == future
    add(store, "a")
    assert store.tagged_at_unix_ms("web:1") == future + 1
    store.tag(image_id, "web:1")
    assert store.tagged_at_unix_ms("web:1") == future + 2


def test_copy_of_an_older_image_does_not_take_the_tag(store: ImageStore) -> None:
    """A task that fetches the previous image does not undo a build on its node."""
    built = add(store, "new")
    copied = add(store, "old", copied_at=1)
    assert store.resolve("web:1").id == built
    assert store.resolve(copied).references == ()
