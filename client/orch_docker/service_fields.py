"""The tables that map the fields of Docker's ``ServiceSpec`` JSON to orch's protobuf specs, in both directions.

They follow ServiceCreate in Docker Engine API 1.45, and are built with `orch_docker.fields`.
"""

import base64
from typing import Any, Final

from orch_docker import fields
from orch_docker.documents import Document, Json
from orch_docker.fields import JsonField, child, children, choice, duration, flag, integer, mapping, text, texts
from orch_docker.images import NO_MANIFEST_DIGEST
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec
from orch_support.units import MAX_UINT32

_UNCONFINED: Final = "unconfined"
_MODES: Final = ("Replicated", "Global", "ReplicatedJob", "GlobalJob")


def pinned_image(container: ContainerSpec) -> str:
    """Returns a container's image as Docker shows it: ``name:tag@digest`` if it is pinned to a registry digest.

    Any other image reference is returned unchanged.
    """
    digest = container.image_digest.partition("@")[2]
    tag = "" if ":" in container.image.rpartition("/")[2] else ":latest"
    return f"{container.image}{tag}@{digest}" if digest and "@" not in container.image else container.image


def _read_image(body: Document, container: ContainerSpec) -> None:
    container.image = body.text("Image").removesuffix(f"@{NO_MANIFEST_DIGEST}")
    name, _, digest = container.image.partition("@")
    if digest and ":" in name.rpartition("/")[2]:
        container.image = name
        container.image_digest = f"{name.rpartition(':')[0]}@{digest}"


def _command(key: str, name: str) -> JsonField:
    def read(body: Document, container: ContainerSpec) -> None:
        words = body.texts(key)
        setattr(container, f"{name}_set", bool(words))
        if (key, words) != ("Command", [""]):  # Docker uses a Command of [""] to clear the image's entrypoint.
            getattr(container, name).extend(words)

    return JsonField(key, texts(key, name).write, read)


def _read_env(body: Document, container: ContainerSpec) -> None:
    entries = {entry.partition("=")[0]: entry for entry in body.texts("Env")}
    container.env.extend(entries[name] for name in sorted(entries))


def _read_hosts(body: Document, container: ContainerSpec) -> None:
    for words in map(str.split, body.texts("Hosts")):
        if len(words) < 2:
            raise body.error("Hosts", "expected an address and then host names, as in /etc/hosts")
        container.hosts.extend(types.HostEntry(address=words[0], hostname=name) for name in words[1:])


def _write_privileges(container: ContainerSpec) -> Json:
    privileges = container.privileges
    selinux = {"Disable": True, "User": "", "Role": "", "Type": "", "Level": ""}
    document: Json = {
        "CredentialSpec": None,
        "SELinuxContext": selinux if privileges.selinux_label == "disable" else None,
        "NoNewPrivileges": not privileges.allow_new_privileges,
    }
    if privileges.seccomp == _UNCONFINED:
        document["Seccomp"] = {"Mode": _UNCONFINED}
    elif privileges.seccomp:
        document["Seccomp"] = {"Mode": "custom", "Profile": base64.b64encode(privileges.seccomp.encode()).decode()}
    if privileges.apparmor == _UNCONFINED:
        document["AppArmor"] = {"Mode": "disabled"}
    return document


def _read_privileges(parent: Document, container: ContainerSpec) -> None:
    body = parent.child("Privileges")
    privileges = container.privileges
    if any(body.child("CredentialSpec").raw.values()):
        raise body.error("CredentialSpec", "it is for Windows containers: remove it")
    privileges.allow_new_privileges = not body.flag("NoNewPrivileges")
    if body.child("SELinuxContext").flag("Disable"):
        privileges.selinux_label = "disable"
    if _word(body.child("AppArmor"), "Mode", "default", "disabled") == "disabled":
        privileges.apparmor = _UNCONFINED
    seccomp = body.child("Seccomp")
    mode = _word(seccomp, "Mode", "default", _UNCONFINED, "custom")
    if mode == "custom":
        try:
            privileges.seccomp = base64.b64decode(seccomp.text("Profile"), validate=True).decode()
        except ValueError as error:
            raise seccomp.error("Profile", "expected JSON in base64") from error
    elif mode == _UNCONFINED:
        privileges.seccomp = mode


def _word(body: Document, key: str, *known: str) -> str:
    word = body.text(key) or known[0]
    if word not in known:
        raise body.error(key, f"{word!r} is not supported: use {' or '.join(known)}")
    return word


def _constant(key: str, word: str) -> JsonField:
    def read(body: Document, _message: Any) -> None:
        _word(body, key, word)

    return JsonField(key, lambda _message: word, read)


def _owner(key: str, name: str) -> JsonField:
    return JsonField(
        key,
        lambda file: getattr(file, name) or "0",
        lambda body, file: setattr(file, name, "" if body.text(key) == "0" else body.text(key)),
    )


def _references(kind: str) -> JsonField:
    name = kind.lower()
    file = (
        text("Name", "path"),
        _owner("UID", "uid"),
        _owner("GID", "gid"),
        fields.defaulted("Mode", "mode", 0o444, MAX_UINT32),
    )
    return children(
        f"{kind}s",
        f"{name}s",
        JsonField(
            "File",
            lambda item: {"Name": getattr(item, f"{name}_name"), **fields.write_fields(file, item.file)},
            child("File", "file", *file).read,
        ),
        text(f"{kind}ID", f"{name}_id"),
        text(f"{kind}Name", f"{name}_name"),
    )


def _write_mode(spec: ServiceSpec) -> Json:
    match spec.mode.WhichOneof("mode"):
        case "global":
            return {"Global": {}}
        case "global_job":
            return {"GlobalJob": {}}
        case "replicated_job":
            total = spec.mode.replicated_job.total_completions
            concurrent = spec.mode.replicated_job.max_concurrent or total
            return {"ReplicatedJob": {"MaxConcurrent": concurrent, "TotalCompletions": total}}
    return {"Replicated": {"Replicas": spec.mode.replicated.replicas}}


def _read_mode(body: Document, spec: ServiceSpec) -> None:
    mode, *others = [name for name in _MODES if name in body.child("Mode")] or ["Replicated"]
    if others:
        raise body.error("Mode", f"it cannot be both {mode} and {others[0]}")
    counts = body.child("Mode").child(mode)

    def count(key: str, default: int) -> int:
        return counts.integer(key) if key in counts else default

    if mode == "Replicated":
        spec.mode.replicated.replicas = count("Replicas", defaults.REPLICAS)
    elif mode == "ReplicatedJob":
        job = spec.mode.replicated_job
        job.max_concurrent = count("MaxConcurrent", defaults.REPLICAS)
        job.total_completions = count("TotalCompletions", job.max_concurrent)
    else:
        getattr(spec.mode, "global" if mode == "Global" else "global_job").SetInParent()


MOUNT: Final = (
    choice("Type", "type", types.MountType, "bind"),
    text("Source", "source"),
    text("Target", "target"),
    flag("ReadOnly", "read_only"),
    child(
        "BindOptions",
        "bind",
        text("Propagation", "propagation"),
        flag("NonRecursive", "non_recursive"),
        flag("CreateMountpoint", "create_host_path"),
    ),
    child(
        "VolumeOptions",
        "volume",
        flag("NoCopy", "no_copy"),
        mapping("Labels", "labels"),
        text("Subpath", "subpath"),
        child("DriverConfig", "driver", text("Name", "name"), mapping("Options", "options")),
    ),
    child("TmpfsOptions", "tmpfs", integer("SizeBytes", "size_bytes"), integer("Mode", "mode", 0, MAX_UINT32)),
    child("ImageOptions", "image", text("Subpath", "subpath")),
)
_CONTAINER: Final = (
    JsonField("Image", pinned_image, _read_image),
    mapping("Labels", "labels"),
    _command("Command", "entrypoint"),
    _command("Args", "args"),
    text("Hostname", "hostname"),
    JsonField("Env", texts("Env", "env").write, _read_env),
    text("Dir", "working_dir"),
    text("User", "user"),
    texts("Groups", "groups"),
    JsonField("Privileges", _write_privileges, _read_privileges),
    flag("Init", "init", always=True),
    text("StopSignal", "stop_signal"),
    flag("TTY", "tty"),
    flag("OpenStdin", "open_stdin"),
    flag("ReadOnly", "read_only_root"),
    children("Mounts", "mounts", *MOUNT),
    duration("StopGracePeriod", "stop_grace_ms", optional=True),
    child(
        "Healthcheck",
        "healthcheck",
        texts("Test", "test"),
        duration("Interval", "interval_ms"),
        duration("Timeout", "timeout_ms"),
        duration("StartPeriod", "start_period_ms"),
        duration("StartInterval", "start_interval_ms"),
        integer("Retries", "retries", 0, MAX_UINT32),
    ),
    JsonField("Hosts", lambda spec: [f"{host.address} {host.hostname}" for host in spec.hosts] or None, _read_hosts),
    child(
        "DNSConfig",
        "dns",
        texts("Nameservers", "nameservers"),
        texts("Search", "search"),
        texts("Options", "options"),
        always=True,
    ),
    _references("Secret"),
    _references("Config"),
    _constant("Isolation", "default"),
    mapping("Sysctls", "sysctls"),
    # Capability names are not normalised, because Ansible compares them with what it sent.
    texts("CapabilityAdd", "cap_add"),
    texts("CapabilityDrop", "cap_drop"),
    children(
        "Ulimits",
        "ulimits",
        text("Name", "name"),
        integer("Soft", "soft", -1, always=True),
        integer("Hard", "hard", -1, always=True),
    ),
    integer("OomScoreAdj", "oom_score_adj", -1000, 1000),
)
GENERIC_RESOURCE: Final = (
    fields.group("NamedResourceSpec", text("Kind", "kind"), text("Value", "named"), when=lambda item: item.named),
    fields.group(
        "DiscreteResourceSpec", text("Kind", "kind"), integer("Value", "discrete"), when=lambda item: not item.named
    ),
)
_AMOUNTS: Final = (integer("NanoCPUs", "nano_cpus"), integer("MemoryBytes", "memory_bytes"))
TASK: Final = (
    child("ContainerSpec", "container", *_CONTAINER, always=True),
    fields.refused("PluginSpec", "orch has no plugins: use ContainerSpec"),
    fields.refused("NetworkAttachmentSpec", "it is internal to Swarm: use ContainerSpec"),
    child(
        "Resources",
        "resources",
        child("Limits", "limits", *_AMOUNTS, integer("Pids", "pids"), always=True),
        child(
            "Reservations",
            "reservations",
            *_AMOUNTS,
            children("GenericResources", "generic", *GENERIC_RESOURCE),
            always=True,
        ),
        always=True,
    ),
    child(
        "RestartPolicy",
        "restart",
        choice("Condition", "condition", types.RestartCondition, "any"),
        duration("Delay", "delay_ms", optional=True, remainder="delay_remainder_ns"),
        integer("MaxAttempts", "max_attempts", always=True),
        duration("Window", "window_ms", always=True),
    ),
    child(
        "Placement",
        "placement",
        texts("Constraints", "constraints"),
        children("Preferences", "preferences", fields.group("Spread", text("SpreadDescriptor", "spread_descriptor"))),
        integer("MaxReplicas", "max_replicas_per_node"),
        children("Platforms", "platforms", text("Architecture", "architecture"), text("OS", "os")),
        always=True,
    ),
    children(
        "Networks",
        "networks",
        text("Target", "target"),
        texts("Aliases", "aliases"),
        mapping("DriverOpts", "driver_options"),
    ),
    child("LogDriver", "log_driver", text("Name", "name"), mapping("Options", "options")),
    integer("ForceUpdate", "force_update", always=True),
    _constant("Runtime", "container"),
)
_UPDATE: Final = (
    fields.defaulted("Parallelism", "parallelism", defaults.UPDATE_PARALLELISM),
    duration("Delay", "delay_ms", remainder="delay_remainder_ns"),
    choice("FailureAction", "failure_action", types.FailureAction, "pause"),
    duration("Monitor", "monitor_ms"),
    fields.ratio("MaxFailureRatio", "max_failure_ratio"),
    choice("Order", "order", types.UpdateOrder, "stop-first"),
)
PORT_STATUS: Final = (
    choice("Protocol", "protocol", types.PortProtocol, "tcp"),
    integer("TargetPort", "target_port", 0, 65535),
    integer("PublishedPort", "published_port", 0, 65535),
    choice("PublishMode", "mode", types.PublishMode, "ingress"),
)
PORTS: Final = children("Ports", "ports", text("Name", "name"), *PORT_STATUS)
ENDPOINT: Final = (choice("Mode", "mode", types.EndpointMode, "vip"), PORTS)
SERVICE: Final = (
    child("TaskTemplate", "task", *TASK, always=True),
    JsonField("Mode", _write_mode, _read_mode),
    child("UpdateConfig", "update", *_UPDATE),
    child("RollbackConfig", "rollback", *_UPDATE),
    child("EndpointSpec", "endpoint", *ENDPOINT, always=True),
)
