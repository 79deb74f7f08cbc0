"""Changes in a container's writable layer."""

from pathlib import Path

from orch_agent.containers.file_info import list_changes
from orch_proto.node_pb2 import FileChange


def test_changes_omit_mount_points_and_do_not_follow_links(tmp_path: Path) -> None:
    """A link in either layer reveals nothing about the node's files."""
    for name in ("host/secret", "upper/run/secrets/key", "upper/replaced/secret", "lower/kept"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("upper/link", "lower/replaced"):
        (tmp_path / name).symlink_to(tmp_path / "host")
    changes = list_changes(tmp_path / "upper", [str(tmp_path / "lower")], {"/run/secrets/key"})
    assert {change.path: change.kind for change in changes} == {
        "/link": FileChange.KIND_ADDED,
        "/replaced": FileChange.KIND_MODIFIED,
        "/replaced/secret": FileChange.KIND_ADDED,
    }
