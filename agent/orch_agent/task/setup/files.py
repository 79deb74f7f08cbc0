"""Writes the files that are added to a task: hosts, hostname, resolv.conf, secrets and configs.

They are stored in the task's directory below the run directory, which is a tmpfs, so secrets never reach a disk.
"""

import os
import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from orch_agent.errors import TaskFailure
from orch_agent.task.setup.templates import FileRenderer
from orch_images.layers.merged import Attributes, LayerWriter, PathProblem
from orch_model.network.addressing import by_family
from orch_model.network.primary import primary_network
from orch_model.services.container_settings import HOST_GATEWAY, SECRETS_DIRECTORY
from orch_model.services.modes import is_standalone
from orch_model.services.secret_variables import data_problem, variable_value
from orch_model.templates.placeholders import NodeFacts, full_hostname, task_hostname
from orch_network.dns.upstream import parse_resolv_conf
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.child.stage import COPIED_FILES_BYTES

#: What a task's host name resolves to if it has no address of its own.
OWN_NAME_ADDRESS = "127.0.1.1"
_LOCAL_HOSTS = """127.0.0.1\tlocalhost
::1\tlocalhost ip6-localhost ip6-loopback
fe00::0\tip6-localnet
ff00::0\tip6-mcastprefix
ff02::1\tip6-allnodes
ff02::2\tip6-allrouters
"""
_DEFAULT_FILE_MODE = 0o444


@dataclass(frozen=True, slots=True)
class BindFile:
    """A file on the node that is mounted into the task."""

    source: Path
    target: str
    read_only: bool


def own_addresses(task: objects.Task, networks: Mapping[str, objects.Network]) -> list[str]:
    """Returns the IP addresses to which a task's host name resolves.

    The first is the address to which routes and published ports lead. The addresses are either all IPv4 or all IPv6,
    because resolvers would put IPv6 first whatever the order in /etc/hosts.
    """
    attached = (networks.get(each.network_id) for each in task.networks)
    endpoint = task.endpoint.spec
    has_only_ports = bool(endpoint.ports) and all(route.redirect for route in endpoint.routes)
    for_routes = not is_standalone(task) and not has_only_ports
    primary_id = primary_network(attached, for_routes=for_routes)
    ordered = sorted(task.networks, key=lambda each: each.network_id != primary_id)
    pairs = [by_family(each.addresses) for each in ordered if each.addresses]
    if not pairs:
        return []
    ipv4, ipv6 = zip(*pairs, strict=True)
    chosen = ipv4 if ipv4[0] else ipv6
    return [address.partition("/")[0] for address in chosen if address]


def hosts_file(
    task: objects.Task, own_name: str, gateway: str, host_text: str = "", *, addresses: Sequence[str] = ()
) -> str:
    """Returns the task's /etc/hosts: the standard entries, the service's extra hosts and the task's own addresses.

    Args:
        task: the task.
        own_name: the task's hostname.
        gateway: the node's address, which replaces ``host-gateway``.
        host_text: the node's /etc/hosts, which replaces the standard entries with host networking.
        addresses: the IP addresses to which the task's hostname resolves.
    """
    on_host = task.spec.container.namespaces.network == "host" and bool(host_text.strip())
    lines = [f"{host_text.rstrip()}\n" if on_host else _LOCAL_HOSTS]
    for entry in task.spec.container.hosts:
        address = gateway if entry.address == HOST_GATEWAY else entry.address
        lines.append(f"{address}\t{entry.hostname}\n")
    # The first name is the canonical one, which `hostname -f` prints.
    full_name = full_hostname(own_name, task.spec.container.domainname)
    names = " ".join(dict.fromkeys((full_name, own_name, own_name.partition(".")[0])))
    lines.extend(f"{address}\t{names}\n" for address in addresses)
    known = {name for line in lines for name in line.split()}
    if not task.networks and full_name not in known:
        lines.append(f"{OWN_NAME_ADDRESS}\t{names}\n")
    return "".join(lines)


def resolv_conf(task: objects.Task, host_text: str) -> str:
    """Returns the task's /etc/resolv.conf, which uses 127.0.0.11, or the host's servers with host networking.

    As in Docker, the task inherits the host's search domains and options unless it sets its own, or "." for no domain.
    With ``ndots:0``, a name is first looked up without a search domain, so service names never reach external servers.
    Only the task's own options can change that.
    """
    spec = task.spec.container
    on_host = spec.namespaces.network == "host"
    if on_host and not spec.dns.ByteSize():
        return host_text
    search = list(spec.dns.search) or _last_line(host_text, "search") or _last_line(host_text, "domain")
    servers = ["127.0.0.11"]
    options = " ".join(spec.dns.options).split()
    if on_host:
        servers = list(spec.dns.nameservers) or list(parse_resolv_conf(host_text))
        options = options or _host_options(host_text)
    else:
        options = options or [option for option in _host_options(host_text) if not option.startswith("ndots:")]
        if not any(option.startswith("ndots:") for option in options):
            options.append("ndots:0")
    lines = [f"search {' '.join(search)}"] if search and search != ["."] else []
    lines += [f"nameserver {server}" for server in servers]
    if options:
        lines.append(f"options {' '.join(options)}")
    return "\n".join(lines) + "\n"


def _host_options(text: str) -> list[str]:
    """Returns the values of all `options` lines in a resolv.conf(5). Unlike other settings, these lines add up."""
    options: list[str] = []
    for line in text.splitlines():
        words = re.split("[#;]", line)[0].split()
        if words and words[0] == "options":
            options += words[1:]
    return options


def _last_line(text: str, key: str) -> list[str]:
    """Returns the values on the last line for `key` in a resolv.conf(5), where the last occurrence wins."""
    for line in reversed(text.splitlines()):
        words = line.split()
        if words and words[0] == key:
            return words[1:]
    return []


def write_task_files(
    directory: Path,
    task: objects.Task,
    *,
    node: NodeFacts,
    gateway: str,
    addresses: Sequence[str],
    secrets: Mapping[str, objects.Secret],
    configs: Mapping[str, objects.Config],
) -> list[BindFile]:
    """Writes a task's hosts, hostname, resolv.conf, secrets and configs to `directory`.

    Returns:
        The files, each with the path at which it is to be mounted in the container.

    Raises:
        TaskFailure: a secret or config that the task uses has not been delivered to this node.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    own_name = task_hostname(task, node)
    plain = {
        "hosts": hosts_file(task, own_name, gateway, _read_host_file("/etc/hosts"), addresses=addresses),
        "hostname": f"{own_name}\n",
        "resolv.conf": resolv_conf(task, _read_host_file("/etc/resolv.conf")),
    }
    binds = []
    for name, text in plain.items():
        path = directory / name
        path.unlink(missing_ok=True)  # An earlier preparation may have given it to the root of a user namespace.
        path.write_text(text, encoding="utf-8")
        path.chmod(0o644)
        # If these three files are writable, the container gets private copies of them, which share a small tmpfs.
        is_too_large_to_copy = len(text.encode()) > COPIED_FILES_BYTES // 4
        binds.append(BindFile(path, f"/etc/{name}", read_only=is_too_large_to_copy))
    contents = FileRenderer(task, node, secrets, configs)
    for position, reference in enumerate(task.spec.container.secrets):
        secret = secrets.get(reference.secret_id)
        if secret is None:
            raise _missing("secret", reference.secret_name)
        target = _target(reference.file.path or reference.secret_name, SECRETS_DIRECTORY)
        source = _write_data(directory / "secrets", position, reference.file, contents.render(secret))
        binds.append(BindFile(source, target, read_only=True))
    for position, use in enumerate(task.spec.container.configs):
        config = configs.get(use.config_id)
        if config is None:
            raise _missing("config", use.config_name)
        target = _target(use.file.path or use.config_name, "/")
        source = _write_data(directory / "configs", position, use.file, contents.render(config))
        binds.append(BindFile(source, target, read_only=True))
    return binds


def secret_variables(
    task: objects.Task, node: NodeFacts, secrets: Mapping[str, objects.Secret], configs: Mapping[str, objects.Config]
) -> list[str]:
    """Returns ``NAME=value`` for each of a task's environment variables that takes its value from a secret.

    Raises:
        TaskFailure: a secret has not been delivered to this node, or its data is not valid in a variable.
    """
    if not task.spec.container.secret_env:
        return []
    contents = FileRenderer(task, node, secrets, configs)
    entries = []
    for use in task.spec.container.secret_env:
        if use.secret_id not in secrets:
            raise _missing("secret", use.secret_name)
        data = contents.render(secrets[use.secret_id])
        if problem := data_problem(use, data):
            raise TaskFailure(problem, types.FAILURE_REASON_DEPENDENCY)
        entries.append(f"{use.variable}={variable_value(data)}")
    return entries


def _read_host_file(path: str) -> str:
    """Returns the contents of a file on the node, or an empty string if it is missing."""
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return ""


def remove_task_files(directory: Path) -> None:
    """Deletes a task's directory with all the files in it, including its secrets."""
    shutil.rmtree(directory, ignore_errors=True)


def remove_secret_files(directory: Path) -> None:
    """Deletes a task's secrets, and its configs, whose templates can contain secrets."""
    for name in ("secrets", "configs"):
        remove_task_files(directory / name)


def _missing(kind: str, name: str) -> TaskFailure:
    return TaskFailure(
        f"{kind} {name} was not delivered to this node; deploy the stack again", types.FAILURE_REASON_DEPENDENCY
    )


def _target(path: str, directory: str) -> str:
    return str(PurePosixPath(directory, path))


def _write_data(directory: Path, position: int, file: types.FileTarget, data: bytes) -> Path:
    """Writes a secret or config to a file with the requested owner and mode, and returns the file's path.

    The file is named after its position in the spec, so that no user input becomes part of the path.
    """
    directory.mkdir(mode=0o700, exist_ok=True)
    path = directory / str(position)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as handle:
        handle.write(data)
        os.fchown(descriptor, int(file.uid or 0), int(file.gid or 0))
        os.fchmod(descriptor, file.mode if file.HasField("mode") else _DEFAULT_FILE_MODE)
    return path


def write_init_files(upper: str, lower: Sequence[str]) -> None:
    """Adds the files of Docker's "init layer", /.dockerenv and /etc/mtab, to a task's writable layer.

    Applications use /.dockerenv to detect a container. The call is idempotent, and skips a file that conflicts with the
    image's content.

    Args:
        upper: the task's writable layer, not yet mounted.
        lower: the image's layers, topmost first.
    """
    writer = LayerWriter(upper, lower)
    with suppress(PathProblem):
        writer.write_file("/.dockerenv", b"", Attributes())
    with suppress(PathProblem, FileExistsError):
        writer.symlink("/etc/mtab", "/proc/mounts")
