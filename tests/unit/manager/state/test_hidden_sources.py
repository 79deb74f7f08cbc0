"""Readers see a stack's file, unless it may hold the password of a volume."""

import pytest

from orch_manager.state.volumes.options import may_contain_password
from orch_proto.objects_pb2 import StackRelease


@pytest.mark.parametrize(
    ("options", "is_hidden"),
    [("username=ann,password=hunter2", True), ("username=ann,password=${PASSWORD}", False), ("addr=nas", False)],
)
def test_the_password_of_an_unused_volume_is_hidden(options: str, *, is_hidden: bool) -> None:
    """The loader drops such a volume, so only the file has its options."""
    source = f"volumes:\n  share:\n    driver_opts: {{type: cifs, o: '{options}'}}\n"
    release = StackRelease()
    release.source.compose_files.add(text=source)
    assert may_contain_password(release) == is_hidden
