"""Reads and writes the local state directory of a manager whose cluster state is in etcd.

The directory contains these files:

- `lock` is locked by the process that uses the directory.
- `datastore.json` holds the settings: the endpoints, the prefix and the TLS files. An operator may edit it.
- `data.key` holds the data encryption key. It has mode 0600, and is encrypted if autolock is on.
- `member.json` holds the Raft ID, the ID of the state in etcd, and the highest term that the manager has seen.
"""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from google.protobuf import json_format

from orch_consensus.errors import (
    DurabilityLost,
    EncryptionKeyError,
    ExternalDatastoreError,
    MemberFileCorrupt,
    StateLocked,
)
from orch_consensus.files import OsFiles
from orch_consensus.key_file import read_key_file, write_key_file
from orch_consensus.keys import Keyring
from orch_model.datastore import InvalidDatastore, checked_spec
from orch_proto.datastore_pb2 import DatastoreAccess, DatastoreSpec
from orch_support.state_files import write_file

LOCK = "lock"
_SPEC = "datastore.json"
_KEY = "data.key"
_MEMBER = "member.json"


@dataclass(frozen=True, slots=True)
class EtcdMemberFile:
    """The contents of member.json, which identifies this manager and the state in etcd that it belongs to."""

    raft_id: int
    state_id: str
    #: The highest term that this manager has seen. A lower term in etcd shows that etcd was restored from a backup.
    term: int = 0


def is_initialised(directory: Path) -> bool:
    """Returns whether the directory belongs to a manager whose state is in etcd."""
    return (directory / _MEMBER).exists()


def write_directory(directory: Path, access: DatastoreAccess, raft_id: int, unlock_key: bytes | None = None) -> None:
    """Creates the state directory of a new manager, with its etcd settings, key file and member file.

    An interrupted attempt can be repeated.

    Raises:
        DurabilityLost: A disk operation failed.
    """
    try:
        OsFiles().create_directory(directory)
        write_spec(directory, access.spec)
        write_key(directory, access, unlock_key)
        write_member(directory, EtcdMemberFile(raft_id, access.state_id))
    except OSError as error:
        raise DurabilityLost(f"prepare {directory} for a manager", error) from error


def write_spec(directory: Path, spec: DatastoreSpec) -> None:
    """Writes the etcd settings to datastore.json. Raises OSError on failure.

    A running datastore picks up the new endpoints and TLS files within seconds.
    """
    write_file(directory / _SPEC, json_format.MessageToJson(spec, preserving_proto_field_name=True).encode() + b"\n")


def write_key(directory: Path, access: DatastoreAccess, unlock_key: bytes | None) -> None:
    """Writes the data encryption key to data.key, encrypting the file if an unlock key is given.

    Raises OSError on failure.
    """
    write_key_file(OsFiles(), directory / _KEY, Keyring.parse(access.encryption_key, directory / _KEY), unlock_key)


def write_member(directory: Path, member: EtcdMemberFile) -> None:
    """Replaces member.json. Raises OSError on failure."""
    write_file(directory / _MEMBER, json.dumps(asdict(member)).encode() + b"\n")


def read_member(directory: Path) -> EtcdMemberFile:
    """Reads member.json.

    Raises:
        MemberFileCorrupt: The file is unreadable or malformed.
    """
    try:
        fields = json.loads((directory / _MEMBER).read_bytes())
        return EtcdMemberFile(int(fields["raft_id"]), str(fields["state_id"]), int(fields["term"]))
    except OSError, ValueError, KeyError, TypeError:
        raise MemberFileCorrupt(directory / _MEMBER) from None


def read_spec(directory: Path) -> DatastoreSpec:
    """Reads and validates the etcd settings in datastore.json.

    Raises:
        ExternalDatastoreError: The file is unreadable or not valid.
    """
    try:
        return checked_spec(json_format.Parse((directory / _SPEC).read_bytes(), DatastoreSpec()))
    except (OSError, ValueError, json_format.ParseError, InvalidDatastore) as error:
        reason = f"{directory / _SPEC} cannot be used ({' '.join(str(error).split())})"
        raise ExternalDatastoreError(reason, "correct it, or copy it from another manager") from error


def read_access(directory: Path, unlock_key: bytes | None = None) -> DatastoreAccess:
    """Reads what is needed to use the state in etcd: the settings, the state's ID and the encryption key.

    Raises:
        StateLocked: The key file is encrypted, and the unlock key is missing or wrong.
        MemberFileCorrupt: member.json is unreadable or malformed.
        ExternalDatastoreError: The settings or the key file cannot be used.
    """
    try:
        key = read_key_file(OsFiles(), directory / _KEY, unlock_key).format()
    except StateLocked:
        raise
    except EncryptionKeyError as error:
        reason = f"the encryption key, {directory / _KEY}, is missing, malformed or accessible to other users"
        raise ExternalDatastoreError(
            reason, "copy it from another manager, with mode 600 and its directory's owner"
        ) from error
    return DatastoreAccess(spec=read_spec(directory), state_id=read_member(directory).state_id, encryption_key=key)
