"""The files that `record.py` writes for each release. README.md in this directory lists them."""

import io
import json
import lzma
import re
import subprocess
import warnings
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessages

import orch
from orch_consensus.datastore import Observer
from orch_manager import datastores
from orch_manager.state.autolock import parse_key
from orch_manager.store.schema import KINDS, StoreObject
from orch_manager.store.store import Store
from orch_manager.upgrade.checks import load_schema
from orch_model.compatibility import PREVIOUS_RELEASE, version_key
from orch_model.old_keys import NEW_NAMES
from orch_proto.control_pb2 import AuditRecord, ClusterEvent
from orch_rpc.backups import Backup, read_backup
from support.cluster.playground_driver import Playground

DIRECTORY = Path(__file__).parent
#: Nodes store their addresses, so every recorded cluster has these.
SUBNET = "172.31.249.0/24"
#: The value of the stack's secret.
PASSWORD = "open sesame"
#: The variables of the stack files.
VARIABLES = {"PASSWORD": PASSWORD, "STAFF": f"ann:{PASSWORD}"}
#: Finds the old keys in a recorded stack file.
OLD_KEY = re.compile(rf"(?<=[ ,{{.])({'|'.join(NEW_NAMES)})(?=[:=])")


@dataclass(frozen=True)
class Release:
    """The fixtures of one release."""

    directory: Path

    def __str__(self) -> str:
        return self.directory.name

    def has(self, name: str) -> bool:
        """Returns whether the release has left a file, such as "office.yml"."""
        return (self.directory / name).exists()

    @property
    def recorded(self) -> dict[str, Any]:
        """What the running cluster reported, in the words of its own protocol."""
        return json.loads(lzma.decompress((self.directory / "expected.json.xz").read_bytes()))

    @cached_property
    def expected(self) -> dict[str, Any]:
        """Like `recorded`, with today's names, and without the fields that only the schema migration reads."""
        expected = self.recorded
        for objects in (expected["objects"], expected.get("etcd_objects", {})):
            for kind in KINDS:
                self._update_names(objects.get(kind.__name__, {}), kind)
        self._update_names(expected["history"]["events"], ClusterEvent)
        self._update_names(expected["history"]["audit"], AuditRecord)
        return expected

    def as_recorded(self, item: StoreObject) -> dict[str, Any]:
        """Returns an object that is not migrated yet in the form of `recorded`, with its old fields."""
        return as_json(self._message_classes[item.DESCRIPTOR.full_name].FromString(item.SerializeToString()))

    @cached_property
    def protocol(self) -> FileDescriptorSet:
        """The descriptors of the release's protocol."""
        return FileDescriptorSet.FromString((self.directory / "protocol.binpb").read_bytes())

    @cached_property
    def _message_classes(self) -> dict[str, type[Message]]:
        standard = FileDescriptorProto.FromString(descriptor_pb2.DESCRIPTOR.serialized_pb)
        return GetMessages([standard, *self.protocol.file])

    def _update_names(self, recorded: dict[str, Any], kind: type[Message]) -> None:
        """Encodes each recorded message with the release's protocol, and decodes it with today's."""
        for key, fields in recorded.items():
            # protobuf decodes bytes fields in a way that Python 3.15 warns about.
            with warnings.catch_warnings(action="ignore", category=FutureWarning):
                old = ParseDict(fields, self._message_classes[kind.DESCRIPTOR.full_name]())
            recorded[key] = as_json(kind.FromString(old.SerializeToString()))

    def unpack(self, name: str, target: Path) -> Path:
        """Unpacks an archive, such as "node-1", with its modes, and returns the target."""
        target.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "-xpf", self.directory / f"{name}.tar.xz", "-C", target], check=True)
        return target


#: Every recorded format, oldest first.
RELEASES = sorted(
    (Release(path.parent) for path in DIRECTORY.glob("*/protocol.binpb")),
    key=lambda release: ("." in str(release), version_key(str(release)), str(release)),
)
#: The only release from which a rolling upgrade starts.
PREVIOUS = Release(DIRECTORY / PREVIOUS_RELEASE)


def with_new_names(text: str) -> str:
    """Returns a stack file with the new name of each old key."""
    return OLD_KEY.sub(lambda old: NEW_NAMES[old[0]], text)


def backup_of(release: Release) -> Backup:
    return read_backup(io.BytesIO((release.directory / "cluster.backup").read_bytes()))


@asynccontextmanager
async def running_store(release: Release, directory: Path) -> AsyncIterator[Store]:
    make_datastore = datastores.datastore_factory(directory, None, parse_key(release.expected["unlock_key"]))
    store = Store(lambda machine: make_datastore(machine, Observer()), load_schema=load_schema)
    try:
        await store.start()
        yield store
    finally:
        await store.stop()


def wiki_status(cluster: Playground, credentials: str) -> str:
    """Returns the HTTP status of the protected host, through the worker, for a NAME:PASSWORD."""
    options = ["-sk", "-m10", "--noproxy", "*", "-o/dev/null", "-w%{http_code}", "-u", credentials]
    command = ["curl", *options, "--connect-to", f"::{cluster.nodes[1].address}:", "https://wiki.localhost/"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def as_json(message: Message) -> dict[str, Any]:
    """Returns the fields of a message by name."""
    return MessageToDict(message, preserving_proto_field_name=True)


def by_kind(objects: Iterable[StoreObject]) -> dict[str, dict[str, Any]]:
    """Returns objects by kind and ID."""
    found: dict[str, dict[str, Any]] = {}
    for item in objects:
        found.setdefault(type(item).__name__, {})[item.id] = as_json(item)
    return found


async def read_history(client: orch.Client) -> dict[str, Any]:
    """Returns a cluster's events by position, and its audit records by sequence number."""
    events = {str(event.position): as_json(event) async for event in client.cluster.events(follow=False)}
    audit = {str(each.sequence): as_json(each) async for page in client.cluster.audit_log() for each in page.records}
    return {"events": events, "audit": audit}


def losses(recorded: Any, found: Any, path: str = "") -> Iterator[str]:
    """Yields the recorded values that are missing or have changed. A later version may add keys."""
    if isinstance(recorded, dict) and isinstance(found, dict):
        for key, value in recorded.items():
            yield from losses(value, found.get(key), f"{path}/{key}")
    elif isinstance(recorded, list) and isinstance(found, list) and len(recorded) == len(found):
        for position, pair in enumerate(zip(recorded, found, strict=True)):
            yield from losses(*pair, f"{path}/{position}")
    elif recorded != found and (recorded, found) != ("", None):
        yield f"{path}: {recorded!r:.200} is now {found!r:.200}"
