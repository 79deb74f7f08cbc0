"""Generates a stack file from a stack's stored specs, which is the reverse of `loader`.

The generated file needs no variables and no env files.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import yaml

from orch_compose.service.resources import BY_DEVICE
from orch_model.field_keys import INTERNAL_FIELDS, with_key
from orch_model.field_values import spelled
from orch_model.ingress.options import ROUTE_OPTIONS, SECRET
from orch_model.labels import IMAGE_LABEL, NAMESPACE_LABEL
from orch_model.renamed_keys import all_names
from orch_model.services.pods import SERVICE_PREFIX, sidecar_target
from orch_model.services.update_defaults import as_written
from orch_model.volumes.policies import record_name
from orch_model.x_orch_settings import SETTINGS, Setting
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec, StackSpec, VolumeSpec

_Table = dict[str, Any]
#: The protobuf fields that `_table` does not convert: `_Writer` handles them specially, or a stack file implies them.
_SKIPPED: Final = INTERNAL_FIELDS | {
    *("mounts", "networks", "secrets", "configs", "depends_on", "privileges", "platforms", "blkio_devices"),
    *("secret_env", "Annotations.name", "NetworkAttachmentConfig.target", "Dependency.service", "VolumeOptions.driver"),
}
_DEFAULTS: Final = {("mode", "ingress"), ("protocol", "tcp"), ("deploy.endpoint_mode", "vip"), ("driver", "overlay")}
#: Converters, by field name, for the repeated protobuf fields that have a different structure in a stack file.
_LISTS: Final[Mapping[str, Callable[[Any], object]]] = {
    "env": lambda items: dict(item.partition("=")[::2] for item in items),
    "hosts": lambda items: [f"{item.hostname}={item.address}" for item in items],
    "ulimits": lambda items: {item.name: {"soft": item.soft, "hard": item.hard} for item in items},
    "generic": lambda items: [{"discrete_resource_spec": {"kind": i.kind, "value": i.discrete}} for i in items],
    "device_requests": lambda items: [{**_table(item), "capabilities": ["gpu"]} for item in items],
}


class QuotingDumper(yaml.SafeDumper):
    """A YAML dumper that also quotes the strings which YAML 1.2 or Go would read as numbers.

    PyYAML follows YAML 1.1, and would leave a string such as ``1e3`` or ``0X1F`` unquoted.
    """


QuotingDumper.add_implicit_resolver(
    "tag:yaml.org,2002:float", re.compile(r"[-+.\d][\da-fA-FoOxX_.+-]*$"), list("-+.0123456789")
)


def export_stack(stack: StackSpec) -> str:
    """Returns the YAML text of a stack file that describes a stack's specs.

    The services in `stack` must refer to networks by name, not by ID. The contents of secrets and configs are not
    exported: each gets a ``file:`` entry with the path ``./KEY``.
    """
    return yaml.dump(
        _escaped(_Writer(stack).file()), Dumper=QuotingDumper, sort_keys=False, allow_unicode=True, width=2**30
    )


def seccomp_file(service: ServiceSpec) -> str:
    """Returns the file name by which an exported stack file refers to a service's seccomp profile."""
    return f"{service.annotations.name}.seccomp.json"


class _Writer:
    def __init__(self, stack: StackSpec) -> None:
        self._stack = stack
        self._sections: dict[str, _Table] = {"networks": {}, "volumes": {}, "secrets": {}, "configs": {}}

    def file(self) -> _Table:
        for section in ("secrets", "configs"):
            for item in getattr(self._stack, section):
                self._declare(section, item.annotations.name)
        services = {self._key(item.annotations.name): self._service(item) for item in self._stack.services}
        networks = self._sections["networks"]
        if "default" in networks and not networks["default"]:  # Every stack file implies the default network.
            del networks["default"]
        return {"services": services, **{name: table for name, table in self._sections.items() if table}}

    def _key(self, name: str) -> str:
        return name.removeprefix(f"{self._stack.name}_")

    def _declare(self, section: str, name: str, implied: VolumeSpec | None = None) -> str:
        """Declares a network, volume, secret or config in the file's top-level `section`, and returns its key there.

        The entry is built from the stack's own spec of that name, or else from `implied`, the spec of a volume that
        only a mount defines. With neither, the object is declared ``external``.
        """
        owned = getattr(self._stack, section)
        spec = next((item for item in owned if item.annotations.name == record_name(name)), implied)
        key = re.sub(r"[^\w.-]+", "-", self._key(name))
        entry: _Table = _table(spec) if spec else {"external": True}
        if isinstance(spec, NetworkSpec):
            _put_network_choices(entry, spec)
        if spec and section in ("secrets", "configs"):
            entry["file"] = f"./{key}"
        while True:
            implied_name = f"{self._stack.name}_{key}" if spec else key
            named = entry if name == implied_name else {"name": name, **entry}
            value = named or None  # an empty entry is written as null
            if self._sections[section].setdefault(key, value) == value:
                return key
            # Another object already has this key. For example, the stack's own volume shop_data and an external volume
            # named data both map to the key data.
            key += "-2"

    def _service(self, spec: ServiceSpec) -> _Table:
        spec = as_written(spec)
        task = spec.task
        container = task.container
        table = {"image": container.image, **_table(spec)}
        _put_mode(table, spec)
        for key, is_set in (("entrypoint", container.entrypoint_set), ("command", container.args_set)):
            if is_set:
                table.setdefault(key, [])
        _put_platform(table, task.placement)
        _put_block_devices(table, task.resources.limits)
        networks = self._networks(spec)
        for route in table.get("x-orch", {}).get("routes", ()):
            for key, option in ROUTE_OPTIONS.items():
                if option.syntax is SECRET and key in route:
                    route[key] = self._declare("secrets", route[key])
        self._add_secret_variables(table, spec)
        _drop_unapplied_labels(table, spec)
        target = sidecar_target(task)
        rest = {
            "network_mode": SERVICE_PREFIX + self._key(target) if target else "",
            "ports": [_port(port) for port in table.pop("ports", ())],
            "privileged": container.privileges.privileged,
            "security_opt": list(_security_options(spec)),
            "networks": {} if networks == {"default": {}} else networks,
            "volumes": [self._mount(mount) for mount in container.mounts if not mount.tmpfs.options],
            "tmpfs": [_tmpfs(mount) for mount in container.mounts if mount.tmpfs.options],
            "secrets": [self._reference("secrets", item.secret_name, item.file) for item in container.secrets],
            "configs": [self._reference("configs", item.config_name, item.file) for item in container.configs],
            "depends_on": {self._key(item.service): {"required": False, **_table(item)} for item in spec.depends_on},
        }
        return table | {key: value for key, value in rest.items() if value}

    def _networks(self, spec: ServiceSpec) -> _Table:
        networks = {self._declare("networks", item.target): _table(item) for item in spec.task.networks}
        implied_alias = self._key(spec.annotations.name)
        for entry in networks.values():
            aliases = [name for name in entry.pop("aliases", ()) if name != implied_alias]
            if aliases:
                entry["aliases"] = aliases
        return networks

    def _add_secret_variables(self, table: _Table, spec: ServiceSpec) -> None:
        variables = {use.variable: self._declare("secrets", use.secret_name) for use in spec.task.container.secret_env}
        if variables:
            _put(table, "x-orch.secret_environment", variables)

    def _reference(self, section: str, name: str, file: types.FileTarget) -> object:
        key = self._declare(section, name)
        entry = _table(file)
        return key if entry == {"target": key} else {"source": key, **entry}

    def _mount(self, mount: types.Mount) -> object:
        entry = _table(mount)
        options = mount.volume
        if mount.type == types.MOUNT_TYPE_VOLUME and mount.source:
            implied = VolumeSpec(driver=options.driver.name, driver_options=options.driver.options)
            entry["source"] = self._declare(
                "volumes", mount.source, implied if NAMESPACE_LABEL in options.labels else None
            )
        is_plain_volume = entry.get("type") == "volume" and "volume" not in entry
        # Only the short syntax of a bind mount sets create_on_only_node.
        prefers_short = mount.bind.create_on_only_node or is_plain_volume
        fits_short = mount.source and ":" not in mount.source + mount.target
        if not (prefers_short and fits_short):
            return entry
        flags = ",".join(filter(None, ("ro" if mount.read_only else "", mount.bind.propagation)))
        return ":".join(filter(None, (entry["source"], mount.target, flags)))


def _table(message: Any, path: str = "", table: _Table | None = None) -> _Table:
    """Converts the set fields of a protobuf message to nested dicts, using the keys of a stack file.

    The values are added to `table`, if given, below the dotted key `path`. The fields in `_SKIPPED` and the values in
    `_DEFAULTS` are left out.
    """
    table = {} if table is None else table
    for field, value in message.ListFields():
        if field.name in _SKIPPED or f"{message.DESCRIPTOR.name}.{field.name}" in _SKIPPED:
            continue
        key = with_key(path, field)
        if field.message_type and not field.is_repeated:
            _table(value, key, table)
            continue
        plain = _plain(field, value)
        is_default = isinstance(plain, str) and (key, plain) in _DEFAULTS
        if plain != {} and not is_default:
            _put(table, key, plain)
    return table


def _plain(field: Any, value: Any) -> object:
    if field.name in _LISTS:
        return _LISTS[field.name](value)
    if isinstance(value, Mapping):
        return {name: value[name] for name in sorted(value) if name not in (IMAGE_LABEL, NAMESPACE_LABEL)}
    if field.is_repeated:
        return [_table(item) if field.message_type else item for item in value]
    return spelled(field, value)


def _drop_unapplied_labels(table: _Table, spec: ServiceSpec) -> None:
    """Removes from an exported service the labels that would apply an ``x-orch`` setting which the service lacks.

    Some labels act as ``x-orch`` settings when a file is loaded, but the managers store any label unchecked. Without
    this step, a user could plant a label such as ``orch.docker_api=admin``, which would take effect when an
    administrator exports and redeploys the stack.
    """
    labels = table.get("deploy", {}).get("labels", {})
    for name, setting in SETTINGS.items():
        label = setting.label_in(labels)
        counts_in_file = label in labels and name not in table.get("x-orch", ())
        if counts_in_file and not _is_label_applied(setting, spec):
            for each in all_names(label):
                labels.pop(each, None)


def _is_label_applied(setting: Setting, spec: ServiceSpec) -> bool:
    applied = copy.deepcopy(spec)
    labels = spec.annotations.labels
    try:
        setting.set_from_text(applied, labels[setting.label_in(labels)])
    except ValueError:
        return False
    return applied == spec


def _put_platform(table: _Table, placement: types.Placement) -> None:
    if placement.platforms and not placement.platforms_from_image:
        item = placement.platforms[0]
        table["platform"] = "/".join(filter(None, (item.os, item.architecture, item.variant)))


def _put_block_devices(table: _Table, limits: types.Limits) -> None:
    for device in limits.blkio_devices:
        for key, (value_key, field) in BY_DEVICE.items():
            if value := getattr(device, field):
                entries = table.setdefault("blkio_config", {}).setdefault(key, [])
                entries.append({"path": device.path, value_key: value})


def _put_network_choices(table: _Table, spec: NetworkSpec) -> None:
    """Writes the encryption and IPv6 that the user has turned off, and leaves out IPv6 that is only a default."""
    if spec.disable_encryption:
        _put(table, "driver_opts.encrypted", "false")
    if spec.disable_ipv6:
        table["enable_ipv6"] = False
    if spec.has_ipv6_by_default:
        table.pop("enable_ipv6", None)


def _put_mode(table: _Table, spec: ServiceSpec) -> None:
    mode = spec.mode.WhichOneof("mode") or "replicated"
    if mode != "replicated":
        _put(table, "deploy.mode", mode.replace("_", "-"))
    if sidecar_target(spec.task):  # A sidecar takes its replica count from its main service.
        deploy = {key: value for key, value in table.pop("deploy", {}).items() if key != "replicas"}
        if deploy:
            table["deploy"] = deploy
    elif mode.startswith("replicated") and "replicas" not in table.get("deploy", ()):
        # Protobuf omits a count of 0, but a file without a count would mean 1 replica.
        _put(table, "deploy.replicas", 0)


def _put(table: _Table, key: str, value: object) -> None:
    *parents, last = key.split(".")
    for parent in parents:
        table = table.setdefault(parent, {})
    table[last] = value


def _port(entry: _Table) -> object:
    return f"{entry['published']}:{entry['target']}" if entry.keys() == {"published", "target"} else entry


def _tmpfs(mount: types.Mount) -> str:
    size = mount.tmpfs.size_bytes
    mode = mount.tmpfs.mode
    words = ["ro"] if mount.read_only else []
    if size:
        words.append(f"size={size}")
    if mode:
        words.append(f"mode={mode:o}")
    return f"{mount.target}:{','.join([*words, *mount.tmpfs.options])}"


def _security_options(spec: ServiceSpec) -> Iterator[str]:
    privileges = spec.task.container.privileges
    if privileges.HasField("allow_new_privileges") and not privileges.allow_new_privileges:
        yield "no-new-privileges"
    if privileges.apparmor:
        yield f"apparmor={privileges.apparmor}"
    if privileges.seccomp:
        yield f"seccomp={'unconfined' if privileges.seccomp == 'unconfined' else seccomp_file(spec)}"


def _escaped(value: object) -> object:
    """Returns a copy of nested data with ``$`` escaped as ``$$`` in all string values, to prevent interpolation."""
    if isinstance(value, dict):
        return {key: _escaped(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_escaped(item) for item in value]
    return value.replace("$", "$$") if isinstance(value, str) else value
