"""Size limits of specs, and the names that stacks and ulimits can have.

The size limits keep every object small enough to be stored and sent to a node.
"""

import re
from collections.abc import Iterator
from typing import Final

from google.protobuf.message import Message

from orch_proto import defaults
from orch_proto.specs_pb2 import ConfigSpec, SecretSpec, StackSpec

STACK_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]*")
#: The syntax of a stack's name in its label. Unlike ``orch deploy``, Docker accepts capital letters.
STACK_LABEL: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")
#: The resource limits of setrlimit(2), named as in Compose files.
ULIMITS: Final = frozenset(
    [
        "as",
        "core",
        "cpu",
        "data",
        "fsize",
        "locks",
        "memlock",
        "msgqueue",
        "nice",
        "nofile",
        "nproc",
        "rss",
        "rtprio",
        "rttime",
        "sigpending",
        "stack",
    ]
)


def spec_size_problems(spec: Message) -> Iterator[str]:
    """Yields an error message if the spec of a single object exceeds the size limit.

    The data of a secret or config is not counted, because it has its own limit.
    """
    size_bytes = spec.ByteSize() - (len(spec.data) if isinstance(spec, SecretSpec | ConfigSpec) else 0)
    if size_bytes > defaults.SPEC_BYTES:
        yield (
            f"its specification has {size_bytes} bytes and the limit is {defaults.SPEC_BYTES // defaults.MIB} MiB: "
            "move large values into configs"
        )


def stack_size_problems(spec: StackSpec) -> Iterator[str]:
    """Yields an error message if a stack's spec, including the data of its secrets and configs, is too large."""
    size_bytes = spec.ByteSize()
    if size_bytes > defaults.STACK_BYTES:
        yield (
            f"the stack has {size_bytes} bytes and the limit is {defaults.STACK_BYTES // defaults.MIB} MiB: "
            "split it, or create large configs with `orch config create` and declare them external"
        )
