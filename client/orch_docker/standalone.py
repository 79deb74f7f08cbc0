"""Converts Docker's request to create a container (Docker Engine API 1.45, ContainerCreate) to a spec."""

import re
import secrets
from collections.abc import Iterable, Iterator
from typing import Final

from orch_docker import fields
from orch_docker.devices import read_device_requests
from orch_docker.documents import Document, Json
from orch_docker.networks import is_default_reference
from orch_docker.service_from_docker import read_service_spec
from orch_model.services.container_settings import LOG_DRIVERS
from orch_model.services.standalone_runs import node_pin
from orch_model.volumes.anonymous import mount_path
from orch_model.volumes.short_syntax import parse_volume
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import ServiceSpec, StandaloneConfig, TaskSpec
from orch_support.units import parse_size_bytes

#: The stop grace period that represents "no limit", which Docker writes as a negative ``StopTimeout``.
FOREVER_MS: Final = 2**31 * 1000
#: The port name that marks the ports which ``-P`` (``PublishAllPorts``) has added.
EXPOSED_PORT_NAME: Final = "exposed"
_RESTART_CONDITIONS: Final = {
    "no": types.RESTART_CONDITION_NONE,
    "always": types.RESTART_CONDITION_ANY,
    "unless-stopped": types.RESTART_CONDITION_ANY,
    "on-failure": types.RESTART_CONDITION_ON_FAILURE,
}
_PORT: Final = re.compile(r"([0-9]{1,5})(?:/(tcp|udp|sctp))?")
_HOST_PORTS: Final = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")
_NAMESPACES: Final = {"Pid": "pid", "Ipc": "ipc", "UTS": "uts", "Cgroupns": "cgroup", "Userns": "user"}
_REFUSED: Final = {
    "Links": "put both containers on one network, where they find each other by name",
    "VolumeDriver": "create the volume first",
    "Runtime": "orch has one runtime",
    **dict.fromkeys(("CpuRealtimePeriod", "CpuRealtimeRuntime"), "use --cpu-shares for a higher priority"),
}
#: The ``HostConfig`` values that only select the default behaviour, and so are neither refused nor warned about.
_DEFAULTS: Final = (-1, "local", "orch", "runc")
#: Docker's log drivers that orch lacks. They are replaced by the default driver, with a warning.
_OTHER_LOG_DRIVERS: Final = ("awslogs", "fluentd", "gcplogs", "gelf", "splunk", "syslog")
_NO_SHARED_NETWORK: Final = (
    "containers cannot share a network namespace: put both on one network, "
    "or make them services of a stack, with network_mode: service:NAME"
)
_NO_MAC_ADDRESSES: Final = "it is not supported: remove it, because orch assigns MAC addresses itself"
_IGNORED: Final = (
    "CgroupParent", "CpusetMems", "OomKillDisable",
    "BlkioWeightDevice", "BlkioDeviceReadBps", "BlkioDeviceWriteBps", "BlkioDeviceReadIOps", "BlkioDeviceWriteIOps",
    "KernelMemory", "KernelMemoryTCP", "MaskedPaths", "ReadonlyPaths", "MemorySwappiness",
)  # fmt: skip
_PATH_LISTS: Final = ("maskedpaths", "readonlypaths")
_LIMITS: Final = (
    fields.integer("NanoCpus", "nano_cpus"),
    fields.integer("Memory", "memory_bytes"),
    fields.integer("MemorySwap", "memory_swap_bytes", -1),
    fields.integer("CpuShares", "cpu_shares"),
    fields.integer("CpuQuota", "cpu_quota_us"),
    fields.integer("CpuPeriod", "cpu_period_us"),
    fields.text("CpusetCpus", "cpuset"),
    fields.integer("BlkioWeight", "blkio_weight", 0, 1000),
)
ATTACH_FIELDS: Final = (
    fields.flag("StdinOnce", "stdin_once", always=True),
    fields.flag("AttachStdin", "attach_stdin", always=True),
    fields.flag("AttachStdout", "attach_stdout", always=True),
    fields.flag("AttachStderr", "attach_stderr", always=True),
)
_HOST_FIELDS: Final = (
    fields.integer("ShmSize", "shm_size_bytes"),
    fields.texts("DeviceCgroupRules", "device_cgroup_rules"),
    fields.mapping("Annotations", "oci_annotations"),
    fields.children(
        "Devices",
        "devices",
        fields.text("PathOnHost", "host_path"),
        fields.text("PathInContainer", "container_path"),
        fields.text("CgroupPermissions", "permissions"),
    ),
)


def random_name(team: str = "") -> str:
    """Returns a random name for an unnamed container, such as ``container-1a2b3c4d``, or with `team` as the prefix."""
    return f"{team or 'container'}-{secrets.token_hex(4)}"


def read_standalone_spec(
    body: Document, name: str, node_id: str, inherited: Iterable[types.Mount] = ()
) -> tuple[ServiceSpec, list[str]]:
    """Converts a Docker request to create a container into (the service spec, warnings about ignored fields).

    orch stores a standalone container as a service with one slot. The spec describes a container that has been created
    but not started.

    Args:
        body: the body of ``POST /containers/create``.
        name: the container's name.
        node_id: the node to run the container on, or "" to let the scheduler choose.
        inherited: the mounts of the containers in ``VolumesFrom``.

    Raises:
        InvalidDocumentError: A field is malformed or unsupported.
    """
    host = body.child("HostConfig")
    used = _used_keys(host)
    for key, advice in _REFUSED.items():
        if key.lower() in used:
            raise host.error(key, f"it is not supported: {advice}")
    spec, warnings = read_service_spec(Document({"Name": name, "TaskTemplate": _task_template(body, host)}))
    warnings += ignored_warnings(host)
    task = spec.task
    container = task.container
    spec.standalone_state = types.TASK_STATE_READY
    _read_standalone_config(body, host, task.standalone)
    if node_id:
        task.placement.constraints.append(node_pin(node_id))
    task.placement.SetInParent()
    container.storage_size_bytes = _storage_size_bytes(host)
    read_changeable(host, task)
    fields.read_fields(_HOST_FIELDS, host, container)
    read_device_requests(host, container)
    container.image = body.text("Image")
    container.domainname = body.text("Domainname")
    # Unlike a service, a container keeps its variables in the client's order.
    container.env[:] = {entry.partition("=")[0]: entry for entry in body.texts("Env")}.values()
    if body.raw.get("Entrypoint") == [] and container.args_set:
        container.entrypoint_set = True  # Unlike null, an empty list clears the image's entrypoint.
    container.stop_delay_ms = 0  # A standalone container has no load balancer to drain before it stops.
    if "StopTimeout" in body:
        grace_ms = body.integer("StopTimeout", -(2**31), 2**31) * 1000
        container.stop_grace_ms = FOREVER_MS if grace_ms < 0 else grace_ms
    _read_mounts(body, host, task, inherited)
    _read_security(host, task)
    # runc is Docker's name for the default runtime, so inspect shows it back. docker-py may put it outside HostConfig.
    if "runc" in (host.text("Runtime"), body.text("Runtime")):
        task.standalone.spellings["Runtime"] = "runc"
    spec.endpoint.mode = types.ENDPOINT_MODE_DNSRR
    spec.endpoint.ports.extend(_ports(host.child("PortBindings")))
    _read_networks(body, host, spec)
    return spec, warnings


def _read_standalone_config(body: Document, host: Document, config: StandaloneConfig) -> None:
    config.auto_remove = host.flag("AutoRemove")
    config.publish_all = host.flag("PublishAllPorts")
    config.volumes_from.extend(host.texts("VolumesFrom"))
    config.exposed_ports.extend(sorted(map(port_key, _keys(body.child("ExposedPorts")))))
    fields.read_fields(ATTACH_FIELDS, body, config)
    match host.raw.get("ConsoleSize"):
        case [int(rows), int(columns)]:
            config.rows, config.columns = rows % 2**16, columns % 2**16


def _storage_size_bytes(host: Document) -> int:
    try:
        return parse_size_bytes(host.mapping("StorageOpt").get("size", "0"))
    except ValueError as error:
        raise host.error("StorageOpt", str(error)) from error


def _used_keys(host: Document) -> set[str]:
    return {key.lower() for key, value in host.raw.items() if value and value not in _DEFAULTS}


def ignored_warnings(host: Document) -> list[str]:
    """Returns a warning for each setting of a ``HostConfig`` that has no effect."""
    used = _used_keys(host)
    # For these two lists, null stands for Docker's defaults, whereas an empty list asks to protect no path.
    used.update(key.lower() for key, value in host.raw.items() if key.lower() in _PATH_LISTS and value == [])
    return [f"{key} has no effect: orch does not support it" for key in _IGNORED if key.lower() in used]


def read_changeable(host: Document, task: TaskSpec) -> None:
    """Applies the ``HostConfig`` settings that ``docker update`` can change to a task spec.

    These are the resource limits, the memory reservation and the restart policy. As in Docker, a value that is zero or
    empty changes nothing, except for ``PidsLimit``.

    Raises:
        InvalidDocumentError: A value is not valid.
    """
    if host.integer("NanoCpus"):
        task.resources.limits.ClearField("cpu_quota_us")  # An existing quota would override NanoCpus.
    fields.read_fields(_LIMITS, host, task.resources.limits)
    pids = host.integer("PidsLimit", -1)
    # For PidsLimit, an explicit 0 is a change too: it removes the existing limit.
    replaces_limit = "PidsLimit" in host and task.resources.limits.pids
    if pids or replaces_limit:
        task.resources.limits.pids = max(pids, 0)
    if reserved_bytes := host.integer("MemoryReservation"):
        task.resources.reservations.memory_bytes = reserved_bytes
    restart = host.child("RestartPolicy")
    if name := restart.text("Name"):
        if name not in _RESTART_CONDITIONS:
            raise restart.error("Name", f"use one of {', '.join(_RESTART_CONDITIONS)}")
        task.restart.condition = _RESTART_CONDITIONS[name]
        task.standalone.always = name == "always"
        task.restart.max_attempts = restart.integer("MaximumRetryCount")
        if task.restart.max_attempts and task.restart.condition == types.RESTART_CONDITION_ANY:
            raise restart.error("MaximumRetryCount", "it needs the policy on-failure")


def read_attachment(target: str, endpoint: Document) -> types.NetworkAttachmentConfig:
    """Converts Docker's ``EndpointSettings`` to a container's attachment to the network `target`.

    Raises:
        InvalidDocumentError: The settings have links, a MAC address or link-local addresses, which orch does not
            support.
    """
    addresses = endpoint.child("IPAMConfig")
    if endpoint.texts("Links"):
        raise endpoint.error("Links", "it is not supported: remove the links, and use names or network aliases")
    if endpoint.text("MacAddress"):
        raise endpoint.error("MacAddress", _NO_MAC_ADDRESSES)
    if addresses.texts("LinkLocalIPs"):
        raise addresses.error("LinkLocalIPs", "it is not supported: use an address in the network's subnet")
    return types.NetworkAttachmentConfig(
        target=defaults.STANDALONE_NETWORK if is_default_reference(target) else target,
        aliases=endpoint.texts("Aliases"),
        driver_options=endpoint.mapping("DriverOpts"),
        ipv4_address=addresses.text("IPv4Address"),
        ipv6_address=addresses.text("IPv6Address"),
    )


def restart_policy_document(spec: TaskSpec) -> Json:
    """Returns a container's ``HostConfig.RestartPolicy``.

    For a service's task the policy is always ``no``, because tasks are replaced instead of being restarted.
    """
    policy = spec.restart if spec.HasField("standalone") else types.RestartPolicy()
    names = {types.RESTART_CONDITION_ANY: "unless-stopped", types.RESTART_CONDITION_ON_FAILURE: "on-failure"}
    name = "always" if spec.standalone.always else names.get(policy.condition, "no")
    return {"Name": name, "MaximumRetryCount": policy.max_attempts}


def _task_template(body: Document, host: Document) -> Json:
    """Rearranges a request to create a container into the JSON of a Docker service's ``TaskTemplate``.

    Only the fields that containers and services have in common are included, so that `read_service_spec` can parse
    them.
    """
    log = host.child("LogConfig")
    driver = log.text("Type")
    if driver not in ("", *LOG_DRIVERS, *_OTHER_LOG_DRIVERS):
        raise host.error("LogConfig", f"there is no log driver {driver!r}: use one of {', '.join(LOG_DRIVERS)}")
    container = {
        **{key: body.text(key) for key in ("Image", "Hostname", "User", "StopSignal")},
        **{key: [item.raw for item in host.children(key)] for key in ("Mounts", "Ulimits")},
        "Labels": body.mapping("Labels"),
        "Command": _words(body, "Entrypoint"),
        "Args": _words(body, "Cmd"),
        "Env": body.texts("Env"),
        "Dir": body.text("WorkingDir"),
        "TTY": body.flag("Tty"),
        "OpenStdin": body.flag("OpenStdin"),
        "Healthcheck": body.child("Healthcheck").raw or None,
        "Groups": host.texts("GroupAdd"),
        "Init": host.flag("Init"),
        "ReadOnly": host.flag("ReadonlyRootfs"),
        "Hosts": [" ".join(reversed(re.split("[:=]", entry, maxsplit=1))) for entry in host.texts("ExtraHosts")],
        "DNSConfig": {
            "Nameservers": host.texts("Dns"),
            "Search": host.texts("DnsSearch"),
            "Options": host.texts("DnsOptions"),
        },
        "Sysctls": host.mapping("Sysctls"),
        "CapabilityAdd": host.texts("CapAdd"),
        "CapabilityDrop": host.texts("CapDrop"),
        "OomScoreAdj": host.integer("OomScoreAdj", -1000, 1000),
    }
    return {
        "ContainerSpec": container,
        "RestartPolicy": {"Condition": "none", "Delay": defaults.STANDALONE_RESTART_DELAY_MS * fields.NS_PER_MS},
        "LogDriver": {"Name": log.text("Type"), "Options": log.mapping("Config")} if any(log.raw.values()) else None,
    }


def _words(body: Document, key: str) -> list[str]:
    return [body.text(key)] if isinstance(body.raw.get(key), str) else body.texts(key)


def short_mount(text: str) -> types.Mount:
    """Parses an entry of ``HostConfig.Binds``, such as ``/host:/container:ro``, into a bind or volume mount.

    Raises:
        ValueError: The entry is malformed or has an unknown option.
    """
    volume = parse_volume(text)
    if volume.unknown:
        raise ValueError(f"the option {volume.unknown[0]} is unknown")
    mount = types.Mount(source=volume.source, target=volume.target, read_only=volume.read_only)
    if volume.source.startswith("/"):
        mount.type = types.MOUNT_TYPE_BIND
        mount.bind.propagation = volume.propagation
        mount.bind.create_host_path = True
    else:
        mount.type = types.MOUNT_TYPE_VOLUME
        mount.volume.no_copy = volume.no_copy
    return mount


def _read_mounts(body: Document, host: Document, task: TaskSpec, inherited: Iterable[types.Mount]) -> None:
    mounts = task.container.mounts
    spellings = task.standalone.spellings
    try:
        binds = [(short_mount(text), text) for text in host.texts("Binds")]
        volumes = [(short_mount(text), text) for text in _keys(body.child("Volumes"))]
    except ValueError as error:
        raise host.error("Binds", str(error)) from error
    for target, options in host.mapping("Tmpfs").items():
        tmpfs = types.TmpfsOptions(options=filter(None, options.split(",")))
        binds.append((types.Mount(type=types.MOUNT_TYPE_TMPFS, target=target, tmpfs=tmpfs), target))
    # Record an empty spelling for each mount in the long syntax that names no driver. Such a mount gets the driver of
    # its volume, and the empty spelling tells inspect not to show that driver.
    spellings.update({mount.target: "" for mount in mounts if mount.source and not mount.volume.HasField("driver")})
    mounts.extend(mount for mount, _ in binds)
    spellings.update({mount.target: text for mount, text in binds})
    taken = {mount_path(mount.target) for mount in mounts}
    # Inherited mounts and Config.Volumes apply only where no other mount has the same target. Clients repeat the
    # targets of their binds, and the image's volumes, in Config.Volumes.
    optional = [(mount, "") for mount in inherited] + volumes
    for mount, text in optional:
        path = mount_path(mount.target)
        if path not in taken:
            taken.add(path)
            mount.target = mount.target if mount.target.startswith("/") else path
            mounts.append(mount)
            if text:
                spellings[mount.target] = text if mount.source else mount.target


def _keys(document: Document) -> list[str]:
    """Returns the keys of a JSON object, with "?" in place of any lone surrogates, which protobuf rejects."""
    return [key.encode(errors="replace").decode() for key in document.raw]


def security_option(text: str) -> str:
    """Normalises an entry of ``SecurityOpt``, by using ``=`` as the separator and dropping a trailing ``=true``."""
    return "=".join(re.split("[=:]", text, maxsplit=1)).removesuffix("=true")


def _read_security(host: Document, task: TaskSpec) -> None:
    container = task.container
    container.privileges.privileged = host.flag("Privileged")
    for option in host.texts("SecurityOpt"):
        # Keep the client's spelling for inspect, except for a seccomp profile, which is too long to store twice.
        if option != security_option(option) and "{" not in option:
            task.standalone.spellings[security_option(option)] = option
        match re.split("[=:]", option, maxsplit=1):
            case ["no-new-privileges", *value]:
                container.privileges.allow_new_privileges = value == ["false"]
            case ["seccomp" | "apparmor" as name, profile]:
                setattr(container.privileges, name, "" if (name, profile) == ("seccomp", "builtin") else profile)
            case ["label", "disable"]:
                container.privileges.selinux_label = "disable"
            case _:
                raise host.error("SecurityOpt", f"{option!r} is not supported")
    for key, name in _NAMESPACES.items():
        mode = host.text(f"{key}Mode")
        if mode == "host":
            setattr(container.namespaces, name, mode)
        # This is equivalent to private, because no other container can join the namespace.
        elif (key, mode) == ("Ipc", "shareable"):
            task.standalone.spellings["IpcMode"] = mode
        elif mode not in ("", "private"):
            raise host.error(f"{key}Mode", f"{mode!r} is not supported: use host or private")


def port_key(text: str) -> str:
    """Returns a container port in the form ``80/tcp``, adding ``/tcp`` if it has no protocol."""
    return text if "/" in text else f"{text}/tcp"


def publish_exposed_ports(spec: ServiceSpec, image_ports: Iterable[str] = ()) -> bool:
    """Implements ``docker run -P``, by adding each exposed port that is not yet published to a container's spec.

    `image_ports` are the ports that the image exposes, such as ``80/tcp``. Nothing changes if the container did not ask
    for ``-P``, or uses the ``host`` or ``none`` network. Returns whether any ports were added.
    """
    if not spec.task.standalone.publish_all or spec.task.container.namespaces.network:
        return False
    published = {(port.target_port, port.protocol) for port in spec.endpoint.ports}
    count = len(spec.endpoint.ports)
    for exposed in sorted({*spec.task.standalone.exposed_ports, *image_ports}):
        target = _PORT.fullmatch(exposed)
        if target is None:
            continue
        port = _host_port(target)
        port.name = EXPOSED_PORT_NAME
        if (port.target_port, port.protocol) not in published:
            published.add((port.target_port, port.protocol))
            spec.endpoint.ports.append(port)
    return len(spec.endpoint.ports) > count


def _host_port(target: re.Match[str]) -> types.PortConfig:
    protocol = types.PortProtocol.Value(f"PORT_PROTOCOL_{(target[2] or 'tcp').upper()}")
    return types.PortConfig(protocol=protocol, target_port=int(target[1]), mode=types.PUBLISH_MODE_HOST)


def _ports(bindings: Document) -> Iterator[types.PortConfig]:
    for key in _keys(bindings):
        for binding in bindings.children(key):
            target = _PORT.fullmatch(key)
            published = _HOST_PORTS.fullmatch(binding.text("HostPort") or "0")
            if target is None or published is None:
                raise bindings.error(key, "expected one container port, and a host port or a range such as 8000-8010")
            port = _host_port(target)
            port.host_ip = binding.text("HostIp")
            if published[2]:
                port.range_first, port.range_last = int(published[1]), int(published[2])
            else:
                port.published_port = int(published[1])
            yield port


def _read_networks(body: Document, host: Document, spec: ServiceSpec) -> None:
    mode = "none" if body.flag("NetworkDisabled") else host.text("NetworkMode")
    endpoints = body.child("NetworkingConfig").child("EndpointsConfig")
    others = [name for name in _keys(endpoints) if name != mode]
    if body.text("MacAddress"):
        raise body.error("MacAddress", _NO_MAC_ADDRESSES)
    if mode.startswith("container:"):
        raise host.error("NetworkMode", _NO_SHARED_NETWORK)
    if mode in ("host", "none"):
        if others:
            raise host.error("NetworkMode", f"the network {mode} cannot be combined with others")
        spec.task.container.namespaces.network = mode
        return
    # As in Docker, if EndpointsConfig lists networks but not the one in NetworkMode, the listed networks replace it.
    names = others if others and mode not in endpoints.raw else [mode, *others]
    spec.task.networks.extend(read_attachment(name, endpoints.child(name)) for name in names)
