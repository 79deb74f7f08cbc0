"""Builds a service's ``ContainerSpec`` from its attributes in the stack file, and parses ``logging``."""

import re
import signal
from typing import Final

from orch_compose.project import Project
from orch_compose.service.commands import read_command, read_hooks
from orch_compose.service.devices import read_device_requests, read_device_rules, read_devices
from orch_compose.service.env_files import read_env_files, read_text
from orch_compose.service.healthcheck import read_healthcheck
from orch_compose.service.mounts import read_config_references, read_mounts, read_secret_references
from orch_compose.service.namespaces import read_namespaces
from orch_compose.service.networks import predefined_network
from orch_compose.service.security import read_capabilities, read_privileges, read_sysctls
from orch_compose.syntax.budget import text_size
from orch_compose.syntax.dotenv import EnvFileError, parse_env_file
from orch_compose.syntax.encoding import valid_text
from orch_compose.syntax.nodes import MapNode, Mark, ScalarNode
from orch_compose.syntax.short_forms import (
    parse_host_address,
    parse_ip_address,
    split_extra_host,
)
from orch_compose.syntax.view import MappingView
from orch_model.limits import ULIMITS
from orch_model.services.container_settings import (
    HOSTNAME,
    LOG_DRIVERS,
    SUPPORTED_LOG_OPTIONS,
    UNSET_LOG_OPTION,
    is_supported_log_option,
    signal_number,
)
from orch_model.services.log_tags import tag_problem
from orch_model.services.secret_variables import data_problem, variable_problems
from orch_model.templates import placeholders
from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import HostEntry, LogDriver, SecretVariable, Ulimit
from orch_support.text import did_you_mean, is_decimal

#: The number of name servers that resolv.conf(5) allows. It matches the node's limit in orch_network.limits.
MAX_NAME_SERVERS: Final = 3
_UNLIMITED: Final = -1
_ENV_NAME = re.compile(r"[^=\0]+")


def read_container(service: MappingView, key: str, image: str, project: Project) -> ContainerSpec:
    """Builds the container spec from a service's attributes in the stack file. Errors are added to the report."""
    stop_grace_ms = service.duration_ms("stop_grace_period")
    spec = ContainerSpec(
        image=image,
        labels=project.labels(_container_labels(service, project)),
        oci_annotations=service.label_pairs("annotations"),
        env=_environment(service, project),
        working_dir=_absolute(service, "working_dir"),
        user=service.text("user") or "",
        groups=service.unique_strings("group_add"),
        hostname=_hostname(service),
        domainname=service.text("domainname") or "",
        tty=service.boolean("tty") or False,
        open_stdin=service.boolean("stdin_open") or False,
        read_only_root=service.boolean("read_only") or False,
        init=service.boolean("init") or False,
        stop_signal=_stop_signal(service),
        mounts=read_mounts(service, key, project),
        secrets=read_secret_references(service, project),
        configs=read_config_references(service, project),
        hosts=read_hosts(service),
        cap_add=read_capabilities(service, "cap_add"),
        cap_drop=read_capabilities(service, "cap_drop"),
        sysctls=read_sysctls(service),
        ulimits=read_ulimits(service),
        pull_policy=_pull_policy(service),
        privileges=read_privileges(service, project),
        devices=read_devices(service),
        device_requests=read_device_requests(service),
        device_cgroup_rules=read_device_rules(service),
        post_start=read_hooks(service, "post_start", project.variables),
        pre_stop=read_hooks(service, "pre_stop", project.variables),
    )
    if stop_grace_ms is not None:
        spec.stop_grace_ms = stop_grace_ms
    if (score := service.integer("oom_score_adj", -1000, 1000)) is not None:
        spec.oom_score_adj = score
    if (shm_bytes := service.size_bytes("shm_size")) is not None:
        spec.shm_size_bytes = shm_bytes
    spec.storage_size_bytes = _storage_size_bytes(service)
    if (health := read_healthcheck(service.view("healthcheck"))) is not None:
        spec.healthcheck.CopyFrom(health)
    spec.namespaces.network = predefined_network(service, project)
    read_namespaces(service, spec)
    _secret_variables(service.view("x-orch"), spec, project)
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
        spec.entrypoint.extend([] if entrypoint == [""] else entrypoint)  # As in Docker, [""] clears the entrypoint.
        spec.entrypoint_set = True
    args = read_command(service, "command")
    if args is not None:
        spec.args.extend(args)
        spec.args_set = True


# ---- environment and labels --------------------------------------------------------------------------


def _environment(service: MappingView, project: Project) -> list[str]:
    """Returns a service's environment as ``NAME=value`` strings, with ``environment`` overriding the env files.

    A name without a value is looked up in the project's variables, and left out if it is unset there. The result is
    sorted, so that reordering the variables in the file does not cause an update.
    """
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
    mark = service.mark("environment")
    where = service.where("environment")
    project.budget.spend(sum(map(text_size, result.values())), mark, "environment variables")
    return [valid_text(f"{name}={result[name]}", mark, f"{where}.{name}", service.report) for name in sorted(result)]


def _secret_variables(own: MappingView, spec: ContainerSpec, project: Project) -> None:
    table = own.view("secret_environment")
    for variable, key in sorted(own.label_pairs("secret_environment").items()):
        if key not in project.secrets:
            hint = did_you_mean(key, project.secrets) or "name a secret of the top-level `secrets:`"
            # The message omits `key`, because the user may have written the secret's value there.
            table.error(variable, "there is no such secret", "", hint)
            continue
        use = SecretVariable(secret_name=project.secrets[key].name, variable=variable)
        spec.secret_env.append(use)
        if problem := data_problem(use, project.secret_data.get(key, b"")):
            table.error(variable, problem)
    for variable, problem in variable_problems(spec):
        table.error(variable, problem)


def _container_labels(service: MappingView, project: Project) -> dict[str, str]:
    labels: dict[str, str] = {}
    for node, path in service.items("label_file"):
        if isinstance(node, ScalarNode):
            text = read_text(project.path(node.text), node.mark, path, project)
            text = valid_text(text, Mark(node.text, 1), path, project.report)
            try:
                read = parse_env_file(text, project.variables_at(node))
            except EnvFileError as error:
                project.report.error(node.mark, path, f"the label file {node.text} cannot be read", str(error))
            else:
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
    # A hostname with placeholders cannot be validated until they are filled in for a task.
    if not text or "{{" in text:
        return text or ""
    if not HOSTNAME.fullmatch(text) or len(text) > defaults.HOSTNAME_BYTES:
        service.error("hostname", f"{text!r} is not a valid hostname", "at most 64 ASCII characters without spaces")
    return text


def _stop_signal(service: MappingView) -> str:
    text = service.text("stop_signal")
    if text is None:
        return ""
    name = text.upper() if text.upper().startswith("SIG") else "SIG" + text.upper()
    if signal_number(text):
        return text if is_decimal(text) else name
    service.error(
        "stop_signal",
        f"{text!r} is not a valid signal",
        "expected a name such as SIGTERM or SIGINT",
        did_you_mean(name, signal.Signals.__members__),
    )
    return ""


def read_ulimits(service: MappingView) -> list[Ulimit]:
    """Parses the ``ulimits`` of a service or a build, sorted by name. A limit of -1 means unlimited."""
    result = []
    table = service.view("ulimits")
    for name, node in sorted(table.node.entries.items()):
        if name not in ULIMITS:
            table.error(
                name, f"{name!r} is not a valid resource limit", "Linux does not define it", did_you_mean(name, ULIMITS)
            )
        elif isinstance(node, MapNode):
            pair = table.view(name)
            soft, hard = pair.integer("soft", -1), pair.integer("hard", -1)
            if soft is None or hard is None:
                table.error(name, "both soft and hard are required", "", "write one number, or both")
                continue
            soft_is_higher = soft == _UNLIMITED or soft > hard
            if hard != _UNLIMITED and soft_is_higher:
                table.error(name, "the soft limit is above the hard one", f"{soft} > {hard}")
            result.append(Ulimit(name=name, soft=soft, hard=hard))
        elif (value := table.integer(name, -1)) is not None:
            result.append(Ulimit(name=name, soft=value, hard=value))
    return result


def _pull_policy(service: MappingView) -> str:
    text = service.text("pull_policy") or ""
    if text in ("", "always", "missing", "if_not_present", "never", "build"):
        return text
    if text in ("newer", "refresh", "daily", "weekly") or text.startswith("every_"):
        service.warn("pull_policy", f"{text!r} has no effect", "images are resolved only during a deploy")
        return text
    known = ("always", "missing", "if_not_present", "never", "build", "daily", "weekly")
    service.error("pull_policy", f"{text!r} is not valid", f"known: {', '.join(known)}", did_you_mean(text, known))
    return ""


def read_hosts(service: MappingView) -> list[HostEntry]:
    """Parses the ``extra_hosts`` of a service or a build into entries for /etc/hosts."""
    table = service.view("extra_hosts")
    entries = [(name, address) for name in table.node.entries for address in table.strings(name)]
    entries += map(split_extra_host, service.unique_strings("extra_hosts"))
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
    for server in service.unique_strings("dns"):
        if server == "127.0.0.11":
            service.warn("dns", f"{server} is ignored", "it is the built-in resolver, which every task queries first")
        elif len(spec.dns.nameservers) == MAX_NAME_SERVERS:
            service.warn("dns", f"{server} is ignored", f"only the first {MAX_NAME_SERVERS} name servers are used")
        else:
            try:
                spec.dns.nameservers.append(parse_ip_address(server))
            except ValueError as error:
                service.error("dns", str(error))
    spec.dns.search.extend(service.unique_strings("dns_search"))
    spec.dns.options.extend(service.unique_strings("dns_opt"))
    if not spec.dns.ByteSize():
        spec.ClearField("dns")


def read_log_driver(view: MappingView) -> LogDriver | None:
    """Parses a service's ``logging`` into a log driver with options. Returns None for the cluster's default.

    An unsupported driver is replaced with ``json-file``, and unsupported options are dropped, both with a warning.
    """
    if not view:
        return None
    driver = view.text("driver") or "json-file"
    if driver not in LOG_DRIVERS:
        view.warn(
            "driver",
            f"the log driver {driver!r} is not supported",
            "using json-file instead; view the output with orch logs",
        )
        return LogDriver(name="json-file")
    options = {}
    table = view.view("options")
    for name, value in view.label_pairs("options").items():
        if value in UNSET_LOG_OPTION:
            table.warn(name, "has no effect", "the default applies")
        elif not is_supported_log_option(driver, name):
            table.warn(name, "has no effect", f"{value[:30]!r} is ignored; {SUPPORTED_LOG_OPTIONS}")
        elif name == "max-size":
            size = table.size_bytes(name, 1)
            if size is not None:
                options[name] = str(size)
        elif name == "max-file":
            count = table.integer(name, 1, defaults.LOG_FILES_LIMIT)
            if count is not None:
                options[name] = str(count)
        elif problem := tag_problem(value):
            table.error(name, problem)
        else:
            options[name] = value
    file_bytes = int(options.get("max-size", defaults.LOG_MAX_SIZE_BYTES))
    if file_bytes * int(options.get("max-file", defaults.LOG_MAX_FILES)) > defaults.LOG_TOTAL_BYTES:
        limit = f"{defaults.LOG_TOTAL_BYTES // defaults.MIB} MiB"
        view.warn("options", f"max-size times max-file exceeds the limit of {limit}", "max-size is lowered to fit")
    return LogDriver(name=driver, options=options)


def _storage_size_bytes(service: MappingView) -> int:
    """Returns the size limit of the container's writable layer from ``storage_opt.size``, or 0 for the default."""
    table = service.view("storage_opt")
    for name in service.label_pairs("storage_opt"):
        if name != "size":
            table.warn(name, "has no effect", "only size is supported")
    return table.size_bytes("size", 1) or 0
