"""The conversion of Docker's request to create a container."""

import pytest

from orch_docker.documents import Document, InvalidDocumentError
from orch_docker.standalone import read_standalone_spec
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME


def convert(**host: object) -> tuple[ServiceSpec, list[str]]:
    return read_standalone_spec(Document({"Image": "a", "Volumes": {"/v": {}}, "HostConfig": host}), "name", "node")


def test_mounts_limits_and_node() -> None:
    """A bind replaces an anonymous volume at its target, and the container is pinned to its node."""
    spec, warnings = convert(Binds=["data:/v", "/srv:/s:ro"], Memory=2**26, NanoCpus=10**9, MemorySwappiness=-1)
    mounts = [(mount.type, mount.source, mount.read_only) for mount in spec.task.container.mounts]
    assert mounts == [(MOUNT_TYPE_VOLUME, "data", False), (MOUNT_TYPE_BIND, "/srv", True)]
    assert (spec.task.resources.limits.memory_bytes, spec.task.resources.limits.nano_cpus) == (2**26, 10**9)
    assert list(spec.task.placement.constraints) == ["node.id==node"]
    assert not warnings


@pytest.mark.parametrize("key", ["MaskedPaths", "ReadonlyPaths"])
def test_an_empty_list_of_protected_paths_draws_a_warning(key: str) -> None:
    """Docker's client sends empty lists for ``--security-opt systempaths=unconfined``, and null otherwise."""
    assert convert(**{key: []})[1] == [f"{key} has no effect: orch does not support it"]
    assert not convert(**{key: None})[1]


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("Links", ["db"]),
        ("NetworkMode", "container:db"),
        ("PidMode", "container:db"),
        ("Binds", ["a:/b:typo"]),
        ("PortBindings", {"80-81/tcp": [{"HostPort": "1-9"}]}),
        ("Runtime", "nvidia"),
        ("LogConfig", {"Type": "typo"}),
        ("RestartPolicy", {"Name": "sometimes"}),
    ],
)
def test_unsupported_settings_are_refused(key: str, value: object) -> None:
    """The error names the field."""
    with pytest.raises(InvalidDocumentError, match=key):
        convert(**{key: value})


def test_settings_without_an_effect_cause_a_warning() -> None:
    """Nothing is dropped silently."""
    assert "CgroupParent" in convert(CgroupParent="x")[1][0]
