"""The schema versions of the stored state. Other packages must not import this module."""

from typing import Final

from orch_manager.store.tables import StoreReader, cluster_of

#: The schema version that this release works with. It opens every earlier one.
SCHEMA_VERSION: Final = 4
#: The first version of orch that reads `SCHEMA_VERSION`. Change them together.
SCHEMA_RELEASE: Final = "0.4.0.dev0"


def has_old_form(reader: StoreReader) -> bool:
    """Returns whether the state still needs its schema migration. An empty store needs none."""
    return 0 < cluster_of(reader).schema_version < SCHEMA_VERSION


def schema_service_name() -> str:
    """Returns the gRPC health service name with which a manager advertises that it reads the current schema."""
    return f"orch.schema.{SCHEMA_VERSION}"
