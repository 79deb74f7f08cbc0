"""What users call the fields of specs: their keys in a stack file."""

from __future__ import annotations

import re
from typing import Any, Final

from orch_proto import options_pb2

#: Fields that orch derives from other settings. They never get a line of their own.
INTERNAL_FIELDS: Final = frozenset(
    (
        "args_set", "entrypoint_set", "image_digest", "digest", "image_architecture", "platforms_from_image",
        "secret_id", "config_id", "force_update", "delay_remainder_ns", "create_on_only_node", "node_id",
        "pod_revision", "image_platforms",
        "certificate_id", "basic_auth_id", "team_constraints",
    )
)  # fmt: skip
#: The keys that are the same in every message.
_COMMON: Final = {"annotations": "", "file": "", "driver_options": "driver_opts"}
_UNIT: Final = re.compile(r"(_unix)?_(ms|ns|bytes|pem)$")


def with_key(path: str, field: Any) -> str:
    """Extends the dotted path of a message by the key of one of its fields."""
    options = field.GetOptions()
    if options.HasExtension(options_pb2.key):
        key: str = options.Extensions[options_pb2.key]
    else:
        key = _COMMON.get(field.name, _UNIT.sub("", field.name))
    if key.startswith("/"):
        return key[1:]  # A stack file nests this field elsewhere than the spec does.
    return ".".join(filter(None, (path, key)))
