"""Builds a service's ``ContainerSpec``."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Mapping
from typing import Final

from orch_compose.project import Project, read_file
from orch_compose.service.commands import read_command, read_hooks
from orch_compose.service.devices import read_device_rules, read_devices
from orch_compose.service.env_files import read_env_files
from orch_compose.service.mounts import read_config_references, read_mounts, read_secret_references
from orch_compose.service.namespaces import read_namespaces
from orch_compose.service.ports_and_networks import predefined_network
from orch_compose.syntax.budget import text_size
from orch_compose.syntax.dotenv import MAX_BYTES, EnvFileError, parse_env_file
from orch_compose.syntax.encoding import decode, valid_text
from orch_compose.syntax.nodes import ListNode, MapNode, Mark, ScalarNode
from orch_compose.syntax.report import nearest
from orch_compose.syntax.short_forms import (
    check_address,
    parse_host_address,
    split_extra_host,
)
from orch_compose.syntax.view import MappingView
from orch_model.limits import ULIMITS
from orch_model.support.text import is_decimal
from orch_model.templates import placeholders
from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import HealthConfig, HostEntry, Privileges, Ulimit

#: Matches the node's limit in orch_runtime.config.seccomp_profile.
MAX_PROFILE_BYTES: Final = 128 << 10
#: From resolv.conf(5). Matches the node's limit in orch_network.limits.
MAX_NAME_SERVERS: Final = 3
CAPABILITIES: Final = frozenset(
    [
        "AUDIT_CONTROL",
        "AUDIT_READ",
        "AUDIT_WRITE",
        "BLOCK_SUSPEND",
        "BPF",
        "CHECKPOINT_RESTORE",
        "CHOWN",
        "DAC_OVERRIDE",
        "DAC_READ_SEARCH",
        "FOWNER",
        "FSETID",
        "IPC_LOCK",
        "IPC_OWNER",
        "KILL",
        "LEASE",
        "LINUX_IMMUTABLE",
        "MAC_ADMIN",
        "MAC_OVERRIDE",
        "MKNOD",
        "NET_ADMIN",
        "NET_BIND_SERVICE",
        "NET_BROADCAST",
        "NET_RAW",
        "PERFMON",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_ADMIN",
        "SYS_BOOT",
        "SYS_CHROOT",
        "SYS_MODULE",
        "SYS_NICE",
        "SYS_PACCT",
        "SYS_PTRACE",
        "SYS_RAWIO",
        "SYS_RESOURCE",
        "SYS_TIME",
        "SYS_TTY_CONFIG",
        "SYSLOG",
        "WAKE_ALARM",
    ]
)
_SYSCTL = re.compile(r"net\..+|kernel\.(?:shm\w+|msg\w+|sem|domainname)|fs\.mqueue\..+")
_HOSTNAME = re.compile(r"[!-~]{1,64}")
_ENV_NAME = re.compile(r"[^=\0]+")


def read_container(service: MappingView, image: str, project: Project) -> ContainerSpec:
    """Returns the container spec of a service that runs ``image``. Problems go to the report."""
    stop_grace_ms = service.duration_ms("stop_grace_period")
    own = service.view("x-orch")
    spec = ContainerSpec(
        image=image,
        labels=project.labels(_container_labels(service, project)),
        oci_annotations=service.label_pairs("annotations"),
        env=_environment(service, project),
        working_dir=_absolute(service, "working_dir"),
        user=service.text("user") or "",
        groups=service.unique_words("group_add"),
        hostname=_hostname(service),
        domainname=service.text("domainname") or "",
        tty=service.boolean("tty") or False,
        open_stdin=service.boolean("stdin_open") or False,
        read_only_root=service.boolean("read_only") or False,
        init=service.boolean("init") or False,
        stop_signal=_stop_signal(service),
        mounts=read_mounts(service, project),
        secrets=read_secret_references(service, project),
        configs=read_config_references(service, project),
        hosts=read_hosts(service),
        cap_add=_capabilities(service, "cap_add"),
        cap_drop=_capabilities(service, "cap_drop"),
        sysctls=_sysctls(service),
        ulimits=read_ulimits(service),
        pull_policy=_pull_policy(service),
        privileges=_privileges(service, project),
        devices=read_devices(service),
        device_cgroup_rules=read_device_rules(service),
        post_start=read_hooks(service, "post_start", project.variables),
        pre_stop=read_hooks(service, "pre_stop", project.variables),
    )
    if stop_grace_ms is not None:
        spec.stop_grace_ms = stop_grace_ms
    if (stop_delay_ms := own.duration_ms("stop_delay")) is not None:
        spec.stop_delay_ms = stop_delay_ms
    if (score := service.integer("oom_score_adj", -1000, 1000)) is not None:
        spec.oom_score_adj = score
    if (shm_bytes := service.size_bytes("shm_size")) is not None:
        spec.shm_size_bytes = shm_bytes
    spec.storage_size_bytes = _storage_size_bytes(service)
    if (health := read_healthcheck(service.view("healthcheck"))) is not None:
        spec.healthcheck.CopyFrom(health)
    spec.namespaces.network = predefined_network(service, project)
    read_namespaces(service, spec)
    _commands(service, spec)
    _dns(service, spec)
    _check_placeholders(service, spec)
    return spec


def _check_placeholders(service: MappingView, spec: ContainerSpec) -> None:
    paths = [path for mount in spec.mounts for path in (mount.source, mount.target)]
    for key, values in (("hostname", [spec.hostname]), ("environment", spec.env), ("volumes", paths)):
        for value in values:
            if unknown := placeholders.first_unknown_placeholder(value):
                known = ", ".join(f".{fact}" for fact in sorted(placeholders.FACTS))
                service.error(
                    key, f"{unknown[:60]} is not a valid placeholder", f'known: {known}, index .Service.Labels "…"'
                )


def _commands(service: MappingView, spec: ContainerSpec) -> None:
    entrypoint = read_command(service, "entrypoint")
    if entrypoint is not None:
        spec.entrypoint.extend(entrypoint)
        spec.entrypoint_set = True
    args = read_command(service, "command")
    if args is not None:
        spec.args.extend(args)
        spec.args_set = True


# ---- environment and labels --------------------------------------------------------------------------


def _environment(service: MappingView, project: Project) -> list[str]:
    """Merges ``environment`` over the env files. The result is sorted so that reordering causes no update."""
    own = service.pairs("environment")
    values = {**read_env_files(service, project, own), **own}
    result = {}
    for name, value in values.items():
        if not _ENV_NAME.fullmatch(name) or "\0" in (value or ""):
            service.error("environment", f"{name!r} is not a valid variable name", "names cannot be empty or contain =")
            continue
        known = project.variables.get(name) if value is None else value
        if known is not None:
            result[name] = known
    mark, where = service.mark("environment"), service.where("environment")
    project.budget.spend(sum(map(text_size, result.values())), mark, "environment variables")
    return [valid_text(f"{name}={result[name]}", mark, f"{where}.{name}", service.report) for name in sorted(result)]


def _container_labels(service: MappingView, project: Project) -> dict[str, str]:
    labels: dict[str, str] = {}
    for node, path in service.items("label_file"):
        if isinstance(node, ScalarNode):
            data = read_file(service, "label_file", project.path(node.text), project, MAX_BYTES)
            if data is not None:
                try:
                    read = parse_env_file(
                        valid_text(decode(data), Mark(node.text, 1), path, project.report), project.variables_at(node)
                    )
                except EnvFileError as error:
                    project.report.error(node.mark, path, f"the label file {node.text} cannot be read", str(error))
                    continue
                labels.update({name: value or "" for name, value in read.items()})
    return {**labels, **service.label_pairs("labels")}


# ---- single attributes -------------------------------------------------------------------------------


def _absolute(service: MappingView, key: str) -> str:
    text = service.text(key)
    if text is not None and not text.startswith("/"):
        service.error(key, f"{text!r} is not an absolute path", "it is a path in the container", f"write /{text}")
        return ""
    return text or ""


def _hostname(service: MappingView) -> str:
    text = service.text("hostname")
    if text is not None and not _HOSTNAME.fullmatch(text) and "{{" not in text:
        service.error("hostname", f"{text!r} is not a valid hostname", "at most 64 ASCII characters without spaces")
    return text or ""


def _stop_signal(service: MappingView) -> str:
    text = service.text("stop_signal")
    if text is None:
        return ""
    if is_decimal(text) and 1 <= int(text) <= 64:
        return text
    name = text.upper() if text.upper().startswith("SIG") else "SIG" + text.upper()
    known = set(signal.Signals.__members__)
    if name in known or re.fullmatch(r"SIGRTM(?:IN\+\d+|AX-\d+)", name):
        return name
    service.error(
        "stop_signal",
        f"{text!r} is not a valid signal",
        "expected a name such as SIGTERM or SIGINT",
        nearest(name, known),
    )
    return ""


def _capabilities(service: MappingView, key: str) -> list[str]:
    result = []
    for word in service.unique_words(key):
        name = word.upper().removeprefix("CAP_")
        if name != "ALL" and name not in CAPABILITIES:
            service.error(
                key, f"{word!r} is not a valid capability", "Linux does not define it", nearest(name, CAPABILITIES)
            )
        result.append(name)
    return list(dict.fromkeys(result))


def _sysctls(service: MappingView) -> dict[str, str]:
    result = {}
    for name, value in service.pairs("sysctls").items():
        if not _SYSCTL.fullmatch(name) or value is None:
            why = "it has no value" if value is None else "it is not namespaced and would affect the whole node"
            service.error(
                "sysctls",
                f"{name!r} cannot be set",
                why,
                "allowed: net.*, kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.*",
            )
            continue
        result[name] = value
    return result


def read_ulimits(service: MappingView) -> list[Ulimit]:
    """Returns the ulimits of a service or build."""
    result = []
    table = service.view("ulimits")
    for name, node in sorted(table.node.entries.items()):
        if name not in ULIMITS:
            table.error(
                name, f"{name!r} is not a valid resource limit", "Linux does not define it", nearest(name, ULIMITS)
            )
        elif isinstance(node, MapNode):
            pair = table.view(name)
            soft, hard = pair.integer("soft", -1), pair.integer("hard", -1)
            if soft is None or hard is None:
                table.error(name, "both soft and hard are required", "", "write one number, or both")
                continue
            if hard != -1 and (soft == -1 or soft > hard):
                table.error(name, "the soft limit is above the hard one", f"{soft} > {hard}")
            result.append(Ulimit(name=name, soft=soft, hard=hard))
        elif (value := table.integer(name, -1)) is not None:
            result.append(Ulimit(name=name, soft=value, hard=value))
    return result


def _pull_policy(service: MappingView) -> str:
    text = service.text("pull_policy")
    if text in (None, "always", "missing", "if_not_present", "never", "build"):
        return text or ""
    assert text is not None
    if text in ("newer", "refresh", "daily", "weekly") or text.startswith("every_"):
        service.warn("pull_policy", f"{text!r} has no effect", "images are resolved only during a deploy")
        return text
    known = ("always", "missing", "if_not_present", "never", "build", "daily", "weekly")
    service.error("pull_policy", f"{text!r} is not valid", f"known: {', '.join(known)}", nearest(text, known))
    return ""


def _privileges(service: MappingView, project: Project) -> Privileges | None:
    """Parses ``privileged`` and ``security_opt``."""
    result = Privileges(privileged=service.boolean("privileged") or False, allow_new_privileges=True)
    for word in service.unique_words("security_opt"):
        name, _, value = word.replace("=", ":", 1).partition(":")
        if name == "no-new-privileges":
            if value not in ("", "true", "false"):
                service.error("security_opt", f"{word!r} is not valid", "no-new-privileges takes true or false")
            result.allow_new_privileges = value == "false"
        elif name == "apparmor":
            if not value or not value.isprintable():
                service.error(
                    "security_opt", f"{word!r} does not name a profile", "apparmor takes a name or unconfined"
                )
            result.apparmor = value
        elif name in ("label", "systempaths"):
            service.warn("security_opt", f"{word!r} has no effect", "orch sets no such profile")
        elif name == "seccomp" and value == "unconfined":
            result.seccomp = "unconfined"
        elif name == "seccomp" and value == "builtin":
            result.seccomp = ""
        elif name == "seccomp":
            result.seccomp = _seccomp_profile(service, value, project)
        else:
            known = ("no-new-privileges", "seccomp", "apparmor", "label", "systempaths")
            service.warn(
                "security_opt",
                f"{word!r} is not known and is ignored",
                f"known: {', '.join(known)}",
                nearest(name, known),
            )
    return result if result.ByteSize() else None


def _seccomp_profile(service: MappingView, name: str, project: Project) -> str:
    """Returns the profile as compact JSON. The node validates its rules."""
    full = project.path(name) if name else ""
    try:
        data = project.read_file(full, MAX_PROFILE_BYTES) if full else b""
    except OSError as error:
        unavailable = service.warn if project.check_only else service.error
        unavailable("security_opt", f"cannot read the seccomp profile {full}", error.strerror or str(error))
        return ""
    hint = "name a file in Docker's format, or unconfined"
    if len(data) > MAX_PROFILE_BYTES:
        service.error("security_opt", f"{full} is too large", f"the limit is {MAX_PROFILE_BYTES} bytes")
        return ""
    try:
        profile = json.loads(data)
    except (ValueError, RecursionError) as error:
        service.error(
            "security_opt", f"{full or 'an empty name'} is not a valid seccomp profile", f"no JSON: {error}", hint
        )
        return ""
    if not isinstance(profile, dict) or not isinstance(profile.get("defaultAction"), str):
        service.error("security_opt", f"{full} is not a valid seccomp profile", "it has no defaultAction", hint)
        return ""
    return json.dumps(profile, separators=(",", ":"))


def read_hosts(service: MappingView) -> list[HostEntry]:
    """Returns the extra /etc/hosts entries of a service or build."""
    table = service.view("extra_hosts")
    entries = [(name, address) for name in table.node.entries for address in table.words(name)]
    entries += map(split_extra_host, service.unique_words("extra_hosts"))
    result = []
    for name, address in entries:
        if not name or not address:
            service.warn("extra_hosts", f"{name or address!r} is ignored", "an entry needs a name and an address")
            continue
        try:
            host = parse_host_address(address)
            result += [HostEntry(hostname=word, address=host) for word in name.split()]
        except ValueError as error:
            service.error("extra_hosts", str(error), "", f"give {name} an IP address or host-gateway")
    return result


def _dns(service: MappingView, spec: ContainerSpec) -> None:
    for server in service.unique_words("dns"):
        if server == "127.0.0.11":
            service.warn("dns", f"{server} is ignored", "it is the built-in resolver, which every task queries first")
        elif len(spec.dns.nameservers) == MAX_NAME_SERVERS:
            service.warn("dns", f"{server} is ignored", f"only the first {MAX_NAME_SERVERS} name servers are used")
        else:
            try:
                spec.dns.nameservers.append(check_address(server))
            except ValueError as error:
                service.error("dns", str(error))
    spec.dns.search.extend(service.unique_words("dns_search"))
    spec.dns.options.extend(service.unique_words("dns_opt"))
    if not spec.dns.ByteSize():
        spec.ClearField("dns")


def read_healthcheck(view: MappingView) -> HealthConfig | None:
    """Returns the health check, or None to inherit the image's."""
    if not view:
        return None
    disabled = view.boolean("disable")
    test = _health_test(view)
    if disabled and test not in ([], ["NONE"]):
        view.warn("disable", "the test is ignored", "disable switches the check off", "remove test, or disable")
    config = HealthConfig(test=["NONE"] if disabled else test)
    for key in ("interval", "timeout", "start_period", "start_interval"):
        # Zero means "inherit from the image", as in Docker.
        if value := view.duration_ms(key):
            setattr(config, f"{key}_ms", value)
    if retries := view.integer("retries", 0, 2**31 - 1):
        config.retries = retries
    return config


def _health_test(view: MappingView) -> list[str]:
    node = view.get("test")
    if isinstance(node, ScalarNode):
        text = view.text("test")
        return [] if text is None else ["NONE"] if text == "NONE" else ["CMD-SHELL", text]
    words = view.words("test")
    if isinstance(node, ListNode) and words:
        if words[0] not in ("CMD", "CMD-SHELL", "NONE"):
            why = f"the list must start with CMD, CMD-SHELL or NONE, not {words[0]!r}"
            view.warn("test", "no health check runs, as in Swarm", why, "put CMD before it")
            return ["NONE"]
        if words[0] == "CMD-SHELL" and len(words) > 2:
            why = "the other words become the shell's $0, $1 and so on, as in Docker"
            view.warn("test", f"the shell runs only {words[1]!r}", why, "use CMD for a list of words")
        elif words[0] != "NONE" and len(words) < 2:
            view.error("test", f"{words[0]} needs a command", "the list has no other items")
    return words


def read_log_options(view: MappingView) -> tuple[str, Mapping[str, str]] | None:
    """Returns the log driver and its options, or None for the cluster default."""
    if not view:
        return None
    driver = view.text("driver") or "json-file"
    if driver not in ("json-file", "local", "none"):
        view.warn(
            "driver",
            f"the log driver {driver!r} is not supported",
            "using json-file instead; view the output with orch logs",
        )
        return "json-file", {}
    options = {}
    table = view.view("options")
    for name, value in view.label_pairs("options").items():
        if value in ("", "-1"):
            table.warn(name, "has no effect", "the default applies")
        elif name == "max-size":
            size = table.size_bytes(name, 1)
            if size is not None:
                options[name] = str(size)
        elif name == "max-file":
            count = table.integer(name, 1, defaults.LOG_FILES_LIMIT)
            if count is not None:
                options[name] = str(count)
        else:
            table.warn(name, "has no effect", f"{value[:30]!r} is ignored; only max-size and max-file are supported")
    file_bytes = int(options.get("max-size", defaults.LOG_MAX_SIZE_BYTES))
    if file_bytes * int(options.get("max-file", defaults.LOG_MAX_FILES)) > defaults.LOG_TOTAL_BYTES:
        limit = f"{defaults.LOG_TOTAL_BYTES // defaults.MIB} MiB"
        view.warn("options", f"max-size times max-file exceeds the limit of {limit}", "max-size is lowered to fit")
    return driver, options


def _storage_size_bytes(service: MappingView) -> int:
    """Returns ``storage_opt.size``, or 0 for the default."""
    table = service.view("storage_opt")
    for name in service.label_pairs("storage_opt"):
        if name != "size":
            table.warn(name, "has no effect", "only size is supported")
    return table.size_bytes("size", defaults.STORAGE_MIN_BYTES) or 0
