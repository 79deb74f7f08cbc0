"""The options of ``orch run``.

They are converted to the body of Docker's container creation request, so that they behave as in ``docker run``.
"""

import argparse
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from orch_cli.errors import UsageError
from orch_cli.options.values import split_pairs
from orch_cli.service_flags import values
from orch_cli.service_flags.secret_variables import add_variables
from orch_compose.syntax.short_forms import parse_ports
from orch_docker.devices import device_request_document
from orch_docker.documents import Document
from orch_docker.service_from_docker import read_service_spec
from orch_proto.specs_pb2 import ContainerSpec
from orch_support.units import parse_nano_cpus, parse_size_bytes


class _RunOption(NamedTuple):
    flags: str
    #: The field of Docker's container creation request that the option sets. A leading dot stands for ``HostConfig.``.
    field: str
    #: The placeholder for the value in the help. It is empty for a switch, and ends with ``...`` if the option can be
    #: repeated.
    metavar: str
    help: str
    convert: Callable[[Any], object] = lambda value: value


def _binds(entries: list[str]) -> list[str]:
    binds = []
    for entry in entries:
        source, colon, rest = entry.partition(":")
        if source.startswith("."):
            source = str(Path(source).resolve())
        binds.append(source + colon + rest)
    return binds


def _port_bindings(entries: list[str]) -> dict[str, list[dict[str, str]]]:
    bindings: dict[str, list[dict[str, str]]] = {}
    for ports in map(parse_ports, entries):
        # In 8000-8010:80, the range is a single binding, which uses any one of the host ports.
        is_range = len(ports) > 1 and ports[0].target == ports[-1].target
        targets = ports[:1] if is_range else ports
        for port in targets:
            published = f"{port.published}-{ports[-1].published}" if is_range else str(port.published)
            binding = {"HostIp": port.host_ip, "HostPort": published}
            bindings.setdefault(f"{port.target}/{port.protocol}", []).append(binding)
    return bindings


def _gpus(text: str) -> list[dict[str, object]]:
    return list(map(device_request_document, values.gpus(text)))


def _restart_policy(text: str) -> dict[str, object]:
    name, _, count = text.partition(":")
    return {"Name": name, "MaximumRetryCount": int(count or 0)}


_CONTAINER: Final = "container"
_DATA: Final = "environment, secrets and mounts"
_NETWORK: Final = "ports and networks"
#: The options under each heading of the help.
_SECTIONS: Final = {
    _CONTAINER: (
        _RunOption("-i --interactive", "OpenStdin", "", "send standard input to the container"),
        _RunOption("-t --tty", "Tty", "", "allocate a pseudo-terminal"),
        _RunOption("--rm", ".AutoRemove", "", "remove the container when it exits"),
        _RunOption("-l --label", "Labels", "NAME=VALUE...", "set a label", split_pairs),
        _RunOption("-w --workdir", "WorkingDir", "DIR", "working directory in the container"),
        _RunOption("--entrypoint", "Entrypoint", "PROGRAM", "replace the image's entrypoint"),
        _RunOption("--init", ".Init", "", "run an init process that forwards signals"),
        _RunOption(
            "--restart",
            ".RestartPolicy",
            "POLICY",
            "restart policy: no, on-failure[:N], always or unless-stopped",
            _restart_policy,
        ),
        _RunOption("--stop-signal", "StopSignal", "SIGNAL", "the signal that stops the container"),
        _RunOption("--stop-timeout", "StopTimeout", "SECONDS", "time between the stop signal and SIGKILL", int),
    ),
    _DATA: (
        _RunOption("-v --volume", ".Binds", "[SOURCE:]TARGET[:ro]...", "mount a volume or a path of the node", _binds),
        _RunOption("--tmpfs", ".Tmpfs", "TARGET[:OPTIONS]...", "mount a tmpfs", partial(split_pairs, separator=":")),
    ),
    _NETWORK: (
        _RunOption(
            "-p --publish", ".PortBindings", "[PUBLISHED:]TARGET...", "publish a port on the node", _port_bindings
        ),
        _RunOption(
            "-P --publish-all",
            ".PublishAllPorts",
            "",
            "publish each port that the image exposes on a free port of the node",
        ),
        _RunOption("--hostname", "Hostname", "NAME", "the container's host name"),
        _RunOption("--add-host", ".ExtraHosts", "NAME:ADDRESS...", "add an entry to /etc/hosts"),
        _RunOption("--dns", ".Dns", "ADDRESS...", "use this DNS server"),
    ),
    "resources": (
        _RunOption("-m --memory", ".Memory", "SIZE", "memory limit, such as 256m", parse_size_bytes),
        _RunOption("--cpus", ".NanoCpus", "NUMBER", "CPU limit, such as 0.5", parse_nano_cpus),
        _RunOption("--gpus", ".DeviceRequests", "all|COUNT|device=ID", "GPUs that the container has to itself", _gpus),
        _RunOption("--pids-limit", ".PidsLimit", "NUMBER", "process limit", int),
        _RunOption("--shm-size", ".ShmSize", "SIZE", "size of /dev/shm", parse_size_bytes),
    ),
    "logging": (
        _RunOption("--log-driver", ".LogConfig.Type", "DRIVER", "logging driver: json-file, local, journald or none"),
        _RunOption(
            "--log-opt",
            ".LogConfig.Config",
            "NAME=VALUE...",
            "an option of the logging driver: max-size, max-file or tag",
            split_pairs,
        ),
    ),
    "security": (
        _RunOption("-u --user", "User", "USER[:GROUP]", "run as this user"),
        _RunOption("--read-only", ".ReadonlyRootfs", "", "make the root file system read-only"),
        _RunOption("--cap-add", ".CapAdd", "CAPABILITY...", "add a capability"),
        _RunOption("--cap-drop", ".CapDrop", "CAPABILITY...", "drop a capability"),
        _RunOption("--pid", ".PidMode", "host", "share the node's PID namespace"),
        _RunOption("--privileged", ".Privileged", "", "grant all privileges"),
    ),
}
_OPTIONS: Final = tuple(option for options in _SECTIONS.values() for option in options)


def add_run_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options and arguments of ``orch run`` that describe the container, for `create_request`."""
    parser.usage = "%(prog)s [OPTIONS] IMAGE [COMMAND ...]"
    sections = {heading: parser.add_argument_group(heading) for heading in _SECTIONS}
    parser.add_argument("-d", "--detach", action="store_true", help="run in the background and print the ID")
    sections[_NETWORK].add_argument(
        "--network", "--net", action="append", default=[], help="connect to an attachable network, or use host or none"
    )
    sections[_NETWORK].add_argument(
        "--network-alias", action="append", metavar="NAME", help="add a DNS name for the container on its networks"
    )
    repeatable = partial(sections[_DATA].add_argument, action="append", default=[])
    repeatable("-e", "--env", metavar="NAME[=VALUE]", help="set an environment variable")
    repeatable("--env-file", metavar="FILE", help="read environment variables from a file; --env wins")
    repeatable(
        "--secret",
        metavar="NAME|source=NAME,target=PATH",
        help="mount a secret; NAME,type=env,target=VARIABLE passes it as an environment variable",
    )
    parser.add_argument(
        "--like", metavar="SERVICE", help="use a service's image, environment, secrets, networks and mounts; omit IMAGE"
    )
    for heading, options in _SECTIONS.items():
        for option in options:
            kind: dict[str, Any] = {"action": "store_true"}
            if option.metavar:
                action = "append" if option.metavar.endswith("...") else "store"
                kind = {"action": action, "metavar": option.metavar.rstrip(".")}
            sections[heading].add_argument(*option.flags.split(), help=option.help, **kind)
    parser.add_argument("image", metavar="IMAGE", nargs="?", help="the image, which is pulled if no node has it")
    parser.add_argument("command", metavar="COMMAND", nargs=argparse.REMAINDER, help="the command and its arguments")


def create_request(arguments: argparse.Namespace) -> dict[str, object]:
    """Converts the arguments of ``orch run`` into the body of Docker's ``POST /containers/create``.

    Raises:
        UsageError: an option has an invalid value.
    """
    networks = arguments.network or ["default"]
    host: dict[str, object] = {"NetworkMode": networks[0]}
    image, command = _image_and_command(arguments)
    body = {
        "Image": image,
        "Cmd": command,
        "Env": _environment(arguments),
        "StdinOnce": arguments.interactive and not arguments.detach,
        "HostConfig": host,
        "NetworkingConfig": {"EndpointsConfig": {name: {"Aliases": arguments.network_alias} for name in networks}},
    }
    for option in _OPTIONS:
        flag = option.flags.split()[-1]
        value = getattr(arguments, flag.removeprefix("--").replace("-", "_"))
        if value is not None:
            try:
                parent, key = values.locate(host if option.field.startswith(".") else body, option.field.lstrip("."))
                parent[key] = option.convert(value)
            except ValueError as error:
                raise UsageError(f"invalid {flag}", str(error), "see `orch run --help`") from error
    return body


def _image_and_command(arguments: argparse.Namespace) -> tuple[str, list[str]]:
    image, command = arguments.image, arguments.command
    if arguments.like:
        # With --like, the service's image later replaces this placeholder, so the word that was parsed as IMAGE starts
        # the command.
        return "replaced", ([image, *command] if image else command)
    if image is None:
        raise UsageError("`orch run` needs an image", "", "name one, or use a service's with --like SERVICE")
    return image, (command[1:] if command[:1] == ["--"] else command)


def _environment(arguments: argparse.Namespace) -> list[str]:
    """Returns the container's environment as ``NAME=VALUE`` entries, from ``--env-file`` and ``--env``.

    If a name is set more than once, the last value wins, and ``--env`` overrides the files.
    """
    groups = _parsed("--env-file", arguments.env_file, values.env_file)
    groups += _parsed("--env", arguments.env, values.variable)
    by_name = {entry.partition("=")[0]: entry for group in groups for entry in group}
    return list(by_name.values())


def add_secrets(arguments: argparse.Namespace, container: ContainerSpec) -> None:
    """Adds the secrets from the ``--secret`` options of ``orch run`` to the container's spec.

    They cannot go through `create_request`, because in Docker's API only services have secrets.
    """
    secrets = _parsed("--secret", add_variables(container, arguments.secret), partial(values.file_reference, "Secret"))
    service = {"Name": "run", "TaskTemplate": {"ContainerSpec": {"Image": container.image, "Secrets": secrets}}}
    container.secrets.extend(read_service_spec(Document(service))[0].task.container.secrets)


def _parsed(flag: str, texts: list[str], parse: Callable[[str], Any]) -> list[Any]:
    parsed = []
    for text in texts:
        try:
            parsed.append(parse(text))
        except ValueError as error:
            raise UsageError(f"invalid {flag} {text}", str(error), "see `orch run --help`") from error
    return parsed
