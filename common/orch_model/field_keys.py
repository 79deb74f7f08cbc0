"""Maps the protobuf fields of specs to the keys that users know from stack files."""

import re
from typing import Any, Final

from orch_proto import options_pb2

#: Fields that orch derives from other settings. They are never shown to users as settings of their own.
INTERNAL_FIELDS: Final = frozenset(
    (
        "args_set", "entrypoint_set", "image_digest", "digest", "platforms_from_image",
        "secret_id", "config_id", "force_update", "delay_remainder_ns", "create_on_only_node", "node_id",
        "pod_revision", "image_platforms", "inferred",
        "certificate_id", "basic_auth_id", "team_constraints",
        "disable_encryption", "disable_ipv6", "has_ipv6_by_default",
    )
)  # fmt: skip
#: The stack file keys of the fields that have the same key in every message. An empty key adds nothing to the path.
_COMMON: Final = {"annotations": "", "file": "", "driver_options": "driver_opts"}
_UNIT: Final = re.compile(r"(_unix)?_(ms|ns|bytes|pem)$")


def with_key(path: str, field: Any) -> str:
    """Appends a protobuf field's stack file key to `path`, the dotted key path of the message that contains it.

    A key that is declared with a leading slash replaces the whole path.
    """
    options = field.GetOptions()
    if options.HasExtension(options_pb2.key):
        key: str = options.Extensions[options_pb2.key]
    else:
        key = _COMMON.get(field.name, _UNIT.sub("", field.name))
    if key.startswith("/"):
        return key[1:]  # In a stack file, this field is nested in a different place than in the spec.
    return ".".join(filter(None, (path, key)))
