"""Translates mounts, secrets and configs into a pod's volumes, with their PersistentVolumeClaims and ConfigMaps."""

import base64
import posixpath
from typing import Final

from orch_compose.kubernetes.containers import quantity
from orch_compose.kubernetes.translation import DATA_KEY, Table, Translation, compact, take, take_annotations
from orch_model.services.container_settings import SECRETS_DIRECTORY
from orch_model.templates.placeholders import has_placeholder
from orch_model.volumes.drivers import NETWORK_TYPES, file_system_of
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import ServiceSpec

_SHM: Final = "/dev/shm"  # noqa: S108 - a mount target
_CLAIM_SIZE: Final = "10Gi"
#: The subdirectory of a PersistentVolumeClaim that is mounted. The claim's root may contain lost+found, and databases
#: refuse to initialise a directory that is not empty.
_CLAIM_DIRECTORY: Final = "data"


def add_config_maps(out: Translation) -> None:
    """Adds a Kubernetes ConfigMap for each config that the stack defines itself. External configs get none."""
    for config in out.stack.configs:
        data = take(config, "data")
        try:
            body = {"data": {DATA_KEY: data.decode()}}
        except UnicodeDecodeError:
            body = {"binaryData": {DATA_KEY: base64.b64encode(data).decode()}}
        out.add(
            "v1", "ConfigMap", out.name("config", config.annotations.name), take_annotations(config.annotations), **body
        )


def mounts_of(out: Translation, spec: ServiceSpec, volumes: list[Table], *, is_global: bool) -> list[Table]:
    """Returns the ``volumeMounts`` of a service's container, and appends the volumes they need to the pod's `volumes`.

    This covers mounts, ``shm_size``, secrets and configs. If `is_global`, a named volume without driver options becomes
    a ``hostPath`` instead of a claim, because each node has its own data.
    """
    container = spec.task.container
    mounts = []

    def mount(source: Table, path: str, subpath: str = "", *, read_only: bool = False) -> None:
        name = _add_volume(volumes, source)
        mounts.append(compact(name=name, mountPath=path, subPath=subpath, readOnly=read_only or None))

    for item in container.mounts:
        if has_placeholder(item.source + item.target):
            out.note(spec.annotations.name, f"the placeholders of the volume at {item.target} are not filled in")
        subpath = take(item.volume, "subpath") or take(item.image, "subpath")
        has_own_storage = bool(item.volume.driver.options)
        source = _source(out, spec.annotations.name, item, is_global=is_global)
        if "persistentVolumeClaim" in source and not has_own_storage:
            subpath = posixpath.join(_CLAIM_DIRECTORY, subpath).rstrip("/")
        mount(source, take(item, "target"), subpath, read_only=take(item, "read_only"))
    if all(item["mountPath"] != _SHM for item in mounts):
        size = quantity(take(container, "shm_size_bytes"))
        if size:
            mount({"emptyDir": {"medium": "Memory", "sizeLimit": size}}, _SHM)
    for secret in container.secrets:
        source = compact(secretName=out.secret(take(secret, "secret_name")), defaultMode=_mode(secret.file))
        mount(
            {"secret": source}, posixpath.join(SECRETS_DIRECTORY, take(secret.file, "path")), DATA_KEY, read_only=True
        )
    for config in container.configs:
        full_name = take(config, "config_name")
        name = out.name("config", full_name)
        if not any(item.annotations.name == full_name for item in out.stack.configs):
            out.steps.append(f"kubectl -n {out.namespace} create configmap {name} --from-file={DATA_KEY}=FILE")
        source = compact(name=name, defaultMode=_mode(config.file))
        mount({"configMap": source}, posixpath.join("/", take(config.file, "path")), DATA_KEY, read_only=True)
    return mounts


def _add_volume(volumes: list[Table], source: Table) -> str:
    """Adds a volume with the given source to a pod's `volumes`, or reuses an identical one, and returns its name."""
    if "emptyDir" not in source:  # Two emptyDir sources can be identical, but must not share their files.
        for volume in volumes:
            if volume.items() >= source.items():
                return str(volume["name"])
    name = f"volume-{len(volumes) + 1}"
    volumes.append({"name": name, **source})
    return name


def _mode(file: types.FileTarget) -> int | None:
    """Returns the ``defaultMode`` for a mounted secret or config, or None to use Kubernetes's default.

    On Kubernetes the file belongs to root. The mode is therefore dropped if the stack names another owner, since it
    could make the file unreadable to the application. A mode with setuid, setgid or sticky bits is dropped too.
    """
    is_plain = file.HasField("mode") and not file.mode & ~0o777
    return take(file, "mode") if is_plain and {file.uid, file.gid} <= {"", "0"} else None


def _source(out: Translation, service: str, mount: types.Mount, *, is_global: bool) -> Table:
    file_system = file_system_of(mount)
    kind = take(mount, "type")
    source = take(mount, "source")
    take_annotations(mount.volume)  # The mount's labels repeat those of the top-level volume.
    if kind == types.MOUNT_TYPE_BIND:
        take(mount.bind, "create_on_only_node")
        remark = "; Kubernetes has no Docker API" if source.endswith("docker.sock") else ""
        out.note(service, f"{source} must exist on the node{remark}")
        path_type = "DirectoryOrCreate" if take(mount.bind, "create_host_path") else ""
        return {"hostPath": compact(path=source, type=path_type)}
    if kind == types.MOUNT_TYPE_IMAGE:
        return {"image": {"reference": source}}
    if kind == types.MOUNT_TYPE_TMPFS:
        return {"emptyDir": compact(medium="Memory", sizeLimit=quantity(take(mount.tmpfs, "size_bytes")))}
    take(mount.volume, "no_copy")  # Kubernetes never copies the image's files into a new volume.
    if not source:
        return {"emptyDir": {}}
    name = out.name("volume", source)
    is_shared = file_system is not None and file_system.type in NETWORK_TYPES
    if take(mount.volume, "driver").options:
        out.note(source, "its driver_opts are left out: create a PersistentVolume with them for the claim", "volumes")
    elif is_global:  # Each node of a global service has its own data.
        return {"hostPath": {"path": f"/var/lib/{out.namespace}-volumes/{name}", "type": "DirectoryOrCreate"}}
    claim = {
        "accessModes": ["ReadWriteMany" if is_shared else "ReadWriteOnce"],
        "resources": {"requests": {"storage": _CLAIM_SIZE}},
    }
    declared = [item for item in out.stack.volumes if item.annotations.name == source]
    labels = take_annotations(declared[0].annotations) if declared else {}
    out.add("v1", "PersistentVolumeClaim", name, labels, spec=claim)
    out.note(source, f"the claim asks for {_CLAIM_SIZE} and starts empty: check the size, and copy the data", "volumes")
    return {"persistentVolumeClaim": {"claimName": name}}


def exclusive_claims(out: Translation, volumes: list[Table]) -> list[str]:
    """Returns the names of the ReadWriteOnce claims among a pod's volumes, which only one node at a time can mount."""
    used = (item["persistentVolumeClaim"]["claimName"] for item in volumes if "persistentVolumeClaim" in item)
    return [
        name for name in used if "ReadWriteOnce" in out.objects["PersistentVolumeClaim", name]["spec"]["accessModes"]
    ]
