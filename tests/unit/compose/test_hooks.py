"""The ``post_start`` and ``pre_stop`` hooks."""

from orch_proto.types_pb2 import Hook
from support.compose.loading import container, service_problems


def test_hooks_reach_the_spec() -> None:
    """Commands use shell quoting, and bare variables come from the client's environment if set."""
    text = """
post_start:
  - command: chown -R "a b" /data
    user: root
    environment: [A=1, B, C]
  - {command: [x, y], working_dir: /w}
pre_stop: [{command: drain}]
"""
    found = container(text, env={"B": "2"})
    assert list(found.post_start) == [
        Hook(command=["chown", "-R", "a b", "/data"], user="root", env=["A=1", "B=2"]),
        Hook(command=["x", "y"], working_dir="/w"),
    ]
    assert list(found.pre_stop) == [Hook(command=["drain"])]


def test_invalid_hooks_are_rejected() -> None:
    """A hook needs a command and an absolute working directory, and cannot be privileged."""
    for wrong in ("{user: a}", "{command: x, working_dir: w}", "{command: x, privileged: true}"):
        assert len(service_problems(f"post_start: [{wrong}]")) == 1
