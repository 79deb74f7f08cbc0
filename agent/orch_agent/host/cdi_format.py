"""Parses and validates the specification files of the Container Device Interface (CDI)."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, Literal, NamedTuple

from msgspec import Meta, Struct

from orch_model.devices import KIND, NAME
from orch_proto import defaults
from orch_runtime.config.checks import MAX_ID, normal_path
from orch_runtime.config.compiler import checked_hook
from orch_runtime.config.devices import DeviceNode, device_at
from orch_runtime.config.documents import Text, read_document
from orch_runtime.config.mounts import Mount, mount_plan
from orch_runtime.config.process import check_environment
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import HookPlan
from orch_support.units import MAX_UINT32

_HOOK_NAMES: Final = ("createContainer", "startContainer", "poststart", "poststop")
_LIMITED: Final = Meta(max_length=1024)
_Number = Annotated[int, Meta(ge=0, le=MAX_UINT32)]
_Texts = Annotated[tuple[Text, ...], Meta(max_length=4096)]


class NodeEdit(Struct, frozen=True, rename="camel"):
    """A device node to create in a container: an entry of ``deviceNodes`` in a CDI specification."""

    path: Text
    host_path: Text = ""
    type: Literal["", "b", "c", "u"] = ""
    major: _Number = 0
    minor: _Number = 0
    file_mode: _Number | None = None
    uid: _Number | None = None
    gid: _Number | None = None
    permissions: Text = ""

    def resolve(self) -> DeviceNode:
        """Returns the complete device node, taking details that the specification omits from the host's device.

        Raises:
            LookupError: the host's device node is needed but does not exist, or its type or numbers differ from the
                specification's.
        """
        path = normal_path("deviceNodes.path", self.path)
        source = self.host_path or path
        kind = self.type.replace("u", "c")  # "u" and "c" are synonyms in mknod(1)
        node = device_at(Path(source), path)
        if node is None:
            if not (kind and self.major):
                raise LookupError(f"{source} is not a device; load its driver, or generate the specification again")
            node = DeviceNode(path, kind, self.major, self.minor)
        has_other_kind = kind and kind != node.kind
        has_other_numbers = self.major and (self.major, self.minor) != (node.major, node.minor)
        if has_other_kind or has_other_numbers:
            raise LookupError(f"{source} now has other device numbers; generate the specification again")
        mode = node.mode if self.file_mode is None else self.file_mode
        return replace(
            node,
            mode=mode & 0o777,  # a specification may include the bits of the file type
            uid=node.uid if self.uid is None else self.uid,
            gid=node.gid if self.gid is None else self.gid,
        )


class MountEdit(Struct, frozen=True, rename="camel"):
    """A mount to add to a container: an entry of ``mounts`` in a CDI specification."""

    container_path: Text
    host_path: Text
    type: Text = ""
    options: _Texts = ()

    def mount(self) -> Mount:
        """Converts this entry to the container runtime's `Mount`. The type defaults to a bind mount."""
        return Mount(self.container_path, self.type or "bind", self.host_path, self.options)


class Hook(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A command to run at one stage of a container's life cycle: an entry of ``hooks`` in a CDI specification."""

    hook_name: Text
    path: Text
    args: _Texts = ()
    env: _Texts = ()
    #: In seconds.
    timeout: int = defaults.DEVICE_HOOK_TIMEOUT_MS // 1000

    def plan(self) -> HookPlan:
        """Converts this hook to the form that the container runtime executes."""
        return {"path": self.path, "args": list(self.args), "env": list(self.env), "timeout_s": self.timeout}


class Edits(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The changes that a CDI device makes to a container (``containerEdits``), such as variables and mounts to add."""

    env: _Texts = ()
    device_nodes: Annotated[tuple[NodeEdit, ...], _LIMITED] = ()
    mounts: Annotated[tuple[MountEdit, ...], _LIMITED] = ()
    hooks: Annotated[tuple[Hook, ...], _LIMITED] = ()
    additional_gids: tuple[Annotated[int, Meta(ge=0, le=MAX_ID)], ...] = ()


class DeviceEdits(NamedTuple):
    """The container edits of one CDI device: those common to its whole specification, and its own."""

    common: Edits
    own: Edits


class _Device(Struct, rename="camel"):
    #: YAML reads an unquoted name such as 0 as a number, and "on" as a Boolean.
    name: str | int | bool
    container_edits: Edits = Edits()


class _Specification(Struct, rename="camel"):
    cdi_version: Text
    kind: Text
    devices: Annotated[tuple[_Device, ...], _LIMITED] = ()
    container_edits: Edits = Edits()


def read_specification(document: object) -> dict[str, DeviceEdits]:
    """Validates a parsed CDI specification, and returns the container edits of each device by its qualified name.

    Raises:
        InvalidConfig: the specification is not valid.
    """
    specification = read_document(document, _Specification, "")
    if not KIND.fullmatch(specification.kind):
        raise InvalidConfig("kind", "must have the form vendor.com/class")
    if not specification.devices:
        raise InvalidConfig("devices", "must list a device")
    _check_edits(specification.container_edits)
    devices = {}
    for position, device in enumerate(specification.devices):
        name = f"{specification.kind}={device.name}"
        if not NAME.fullmatch(str(device.name)) or name in devices:
            raise InvalidConfig(f"devices[{position}].name", "must be unique, and consist of letters, digits and _.:-")
        _check_edits(device.container_edits)
        devices[name] = DeviceEdits(specification.container_edits, device.container_edits)
    return devices


def _check_edits(edits: Edits) -> None:
    """Validates a device's container edits with the runtime's own checks, and raises InvalidConfig if they fail.

    Checking this early keeps the node from offering a device with which no task could start.
    """
    check_environment(edits.env)
    for node in edits.device_nodes:
        normal_path("deviceNodes.path", node.path)
        if node.permissions != "none" and set(node.permissions) - set("rwm"):
            raise InvalidConfig(f"permissions of {node.path}", "must be a combination of r, w and m")
    for entry in edits.mounts:
        mount_plan(entry.mount())
    for hook in edits.hooks:
        if hook.hook_name not in _HOOK_NAMES:
            raise InvalidConfig("hookName", f"is {hook.hook_name}, but orch runs only {', '.join(_HOOK_NAMES)} hooks")
        checked_hook(hook.plan())
