"""Adds the flags of ``orch service create|update`` to a parser, and applies them to a service spec.

The flags must behave exactly like Docker's. They therefore edit the service in Docker's JSON format, and the result is
converted back like a request from Docker's client, which preserves the settings that this format cannot express. The
flags that Docker lacks are applied last, directly to the spec.
"""

import argparse
import copy
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from orch_cli.errors import EXIT_UNKNOWN_FLAG, UsageError
from orch_cli.service_flags.extensions import EXTENSION_FLAGS, apply_extension_flag, remove_label
from orch_cli.service_flags.secret_variables import add_variables, remove_variables
from orch_cli.service_flags.table import CONTAINER, FLAGS, HEALTH_SECTION, SERVICE_SECTION, ServiceFlag
from orch_cli.service_flags.values import JsonObject, capability, is_id_of, locate
from orch_docker.documents import Document, InvalidDocumentError
from orch_docker.networks import LOCAL_NETWORKS
from orch_docker.service_from_docker import read_service_spec
from orch_docker.service_to_docker import service_spec_document
from orch_model.x_orch_settings import SETTINGS
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec
from orch_proto.types_pb2 import SecretVariable


def _flags_of(command: str, table: Sequence[ServiceFlag] = FLAGS) -> Iterator[ServiceFlag]:
    """Yields the flags that ``orch service create`` or ``update`` has, as `command` selects.

    For an update, a repeatable flag becomes ``--NAME-rm`` and ``--NAME-add``. The removal comes first, so that one
    update can replace an item.
    """
    for flag in table:
        if command == "update" and flag.type.collection and not flag.commands:
            name = flag.long_name
            removal = flag.type._replace(metavar=flag.type.removal_metavar)
            yield flag._replace(names=f"{name}-rm", type=removal, help=f"remove {flag.help.partition(';')[0]}")
            yield flag._replace(names=f"{name}-add", help=f"add or replace {flag.help}")
        elif not flag.commands or command in flag.commands:
            yield flag


def add_spec_flags(parser: argparse.ArgumentParser, command: str) -> None:
    """Adds the arguments that describe the service to the parser of ``orch service create`` or ``update``."""
    flags = list(_flags_of(command, (*FLAGS, *EXTENSION_FLAGS)))
    sections = {
        heading: parser.add_argument_group(heading) for heading in dict.fromkeys(flag.section for flag in flags)
    }
    for flag in flags:
        options: dict[str, Any] = {"action": "store_true"}
        if flag.type.metavar:
            options = {"action": "append" if flag.type.collection else "store", "metavar": flag.type.metavar}
        sections[flag.section].add_argument(
            *flag.names.split(), dest=flag.names, default=None, help=flag.help, **options
        )
    sections[HEALTH_SECTION].add_argument(
        "--no-healthcheck", action="store_true", help="disable the health check, including the image's"
    )
    if command == "update":
        parser.add_argument("--force", action="store_true", help="replace the tasks even if nothing changes")
        return
    sections[SERVICE_SECTION].add_argument(
        "--mode",
        choices=("replicated", "global", "replicated-job", "global-job"),
        default="replicated",
        help="replicated (default) runs --replicas tasks, and global one on every node; jobs run to completion",
    )
    parser.add_argument("image", metavar="IMAGE", help="image to run")
    words = parser.add_argument(
        "command", metavar="COMMAND", nargs=argparse.REMAINDER, help="the command and its arguments"
    )
    words.required = False


def given_flags(arguments: argparse.Namespace) -> dict[str, Any]:
    """Returns the values of the flags given on the command line, by flag name."""
    return {name: value for name, value in vars(arguments).items() if name.startswith("-") and value is not None}


def build_spec(
    arguments: argparse.Namespace, stored: ServiceSpec | None = None, networks: Sequence[Network] = ()
) -> tuple[ServiceSpec, list[str]]:
    """Builds a service spec from the flags of ``orch service create|update``, and returns (spec, warnings).

    For an update, the flags are applied to a copy of `stored`. Most warnings are about flags that have no effect.

    Raises:
        UsageError: a value is invalid, or flags conflict.
    """
    command = "create" if stored is None else "update"
    given = given_flags(arguments)
    document = _initial_document(arguments, stored)
    _use_network_names(document, given, networks)
    variables = _take_secret_variables(given, stored.task.container if stored else ContainerSpec())
    _reconcile_capabilities(document, given)
    _reconcile_healthcheck(document, given, no_healthcheck=arguments.no_healthcheck)
    flags = [flag for flag in _flags_of(command) if flag.names in given]
    warnings = [warning for flag in flags for warning in _apply(document, flag, given[flag.names])]
    if "--max-concurrent" in given and "ReplicatedJob" not in document["Mode"]:
        raise UsageError("cannot use --max-concurrent", "the service's mode is not replicated-job", "omit it")
    _move_replicas(document["Mode"], is_new=stored is None)
    try:
        spec, ignored = read_service_spec(Document(document), stored, networks)
    except InvalidDocumentError as error:
        suspects = [flag for flag in flags if flag.path in error.path]
        culprit = suspects[-1].long_name if suspects else "service"
        raise UsageError(f"invalid {culprit}", str(error), f"see `orch service {command} --help`") from error
    for flag in _flags_of(command, EXTENSION_FLAGS):
        if flag.names in given:
            warnings += apply_extension_flag(spec, flag, given)
    if variables is not None:
        warnings += remove_label(spec, SETTINGS["secret_environment"], "--secret")
        spec.task.container.ClearField("secret_env")
        spec.task.container.secret_env.extend(variables)
    if "--domainname" in given:  # Docker's format has no such field
        spec.task.container.domainname = given["--domainname"]
    if "--image" in given and "@" not in given["--image"]:
        spec.task.container.image_digest = ""  # Resolve the tag again, because it may now point to another image.
    return spec, [*warnings, *ignored, *_set_swap(spec, document["TaskTemplate"].get("Resources", {}))]


def _take_secret_variables(given: dict[str, Any], stored: ContainerSpec) -> list[SecretVariable] | None:
    """Applies the ``--secret*`` values that set or remove environment variables, and takes them out of `given`.

    Only the values for secrets that are mounted as files stay in `given`. Returns the service's new list of secret
    variables, or None if it is unchanged.
    """
    edited = copy.deepcopy(stored)
    for name, edit in (("--secret-rm", remove_variables), ("--secret-add", add_variables), ("--secret", add_variables)):
        files = edit(edited, given.pop(name, ()))
        if files:
            given[name] = files
    return None if edited == stored else list(edited.secret_env)


def _use_network_names(document: JsonObject, given: dict[str, Any], networks: Sequence[Network]) -> None:
    """Replaces network IDs with names in the service's document and in ``--network-add|rm``.

    A flag can then refer to an attached network by either its name or its ID.
    """
    names = {network.id: network.spec.annotations.name for network in (*networks, *LOCAL_NETWORKS.values())}
    for attachment in document["TaskTemplate"].get("Networks", []):
        attachment["Target"] = names.get(attachment["Target"], attachment["Target"])
    for flag_name in given.keys() & {"--network-add", "--network-rm"}:
        given[flag_name] = [_network_name(text, names) for text in given[flag_name]]


def _network_name(text: str, names: Mapping[str, str]) -> str:
    """Returns the name of the network whose ID or ID prefix is `text`, or else `text` itself.

    `names` maps network IDs to names.
    """
    found = [name for network_id, name in names.items() if is_id_of(text, network_id)]
    return found[0] if len(found) == 1 and text not in names.values() else text


def _initial_document(arguments: argparse.Namespace, stored: ServiceSpec | None) -> JsonObject:
    if stored is None:
        container = {"Image": arguments.image, "Args": arguments.command}
        return {"Mode": {arguments.mode.title().replace("-", ""): {}}, "TaskTemplate": {"ContainerSpec": container}}
    document: JsonObject = service_spec_document(stored)
    document["TaskTemplate"]["ForceUpdate"] += int(arguments.force)
    return document


def _reconcile_capabilities(document: JsonObject, given: dict[str, Any]) -> None:
    """Prepares ``--cap-add`` and ``--cap-drop``, so that no capability is listed twice or on both lists.

    A capability that is being added is removed from the service's drop list, and vice versa. A capability that is
    already on the right list, in any spelling, is removed from `given`.
    """
    container = document["TaskTemplate"]["ContainerSpec"]
    for name, own, opposite in (
        ("--cap-add", "CapabilityAdd", "CapabilityDrop"),
        ("--cap-drop", "CapabilityDrop", "CapabilityAdd"),
    ):
        if requested := set(map(capability, given.get(name, []))):
            container[opposite] = [word for word in container.get(opposite, []) if capability(word) not in requested]
            present = set(map(capability, container.get(own, [])))
            given[name] = sorted(requested - present)


def _reconcile_healthcheck(document: JsonObject, given: dict[str, Any], *, no_healthcheck: bool) -> None:
    """Applies ``--no-healthcheck``, or enables a disabled health check again if a ``--health-*`` flag is given.

    Raises `UsageError` if the flags for the health check conflict.
    """
    container, health = locate(document, f"{CONTAINER}.Healthcheck")
    kinds = [kind for kind in ("cmd", "http", "tcp") if given.get(f"--health-{kind}", "off") != "off"]
    if len(kinds) > 1:
        raise UsageError("--health-cmd, --health-http and --health-tcp conflict", "a task has one check", "use one")
    if any(name.startswith("--health-") for name in given):
        if no_healthcheck:
            raise UsageError("--no-healthcheck conflicts with the --health-* flags", "", "use one or the other")
        if container.get(health, {}).get("Test") == ["NONE"]:
            del container[health]
    elif no_healthcheck:
        container[health] = {"Test": ["NONE"]}


def _apply(document: JsonObject, flag: ServiceFlag, given: Any) -> Iterator[str]:
    """Applies one flag's value to the service's document in Docker's format.

    Yields a warning for each ``--NAME-rm`` value that matches nothing.
    """
    parent, key = locate(document, flag.path)
    name = flag.long_name
    collection = flag.type.collection
    texts = given if collection else [given]
    for text in texts:
        try:
            if collection is None:
                parent[key] = flag.type.parse(text)
            elif name.endswith("-rm"):
                before = parent.get(key, collection())
                parent[key] = _without(before, flag, text)
                if parent[key] == before:
                    yield f"{name} {text} has no effect: the service has no such entry"
            else:
                _add(parent.setdefault(key, collection()), flag, flag.type.parse(text))
        except ValueError as error:
            advice = f"use {name} {flag.type.metavar}"
            raise UsageError(f"invalid {name} {text!r}", str(error), advice, status=EXIT_UNKNOWN_FLAG) from error


def _without(items: Any, flag: ServiceFlag, text: str) -> Any:
    if isinstance(items, dict):
        return {key: value for key, value in items.items() if text not in (key, f"{key}={value}")}
    if flag.type.selects:
        return [item for item in items if not flag.type.selects(text, item)]
    named = _as_list(flag.type.parse(text)) if "=" in text else []
    return [item for item in items if flag.type.identity(item) != text and item not in named]


def _as_list(parsed: Any) -> list[Any]:
    """Wraps a parsed flag value in a list, unless it already is a list, as for a range of ports."""
    return parsed if isinstance(parsed, list) else [parsed]


def _add(items: Any, flag: ServiceFlag, value: Any) -> None:
    if isinstance(items, dict):
        items.update(value)
        return
    identities = list(map(flag.type.identity, items))
    for item in _as_list(value):
        identity = flag.type.identity(item)
        if identity in identities:
            items[identities.index(identity)] = item
        else:
            items.append(item)


def _move_replicas(mode: JsonObject, *, is_new: bool) -> None:
    replicas = mode.pop("Replicas", None)
    job = mode.get("ReplicatedJob")
    if job is not None:
        if is_new:
            job["TotalCompletions"] = job["MaxConcurrent"] = 1 if replicas is None else replicas
        elif replicas is not None:
            job["TotalCompletions"] = replicas
    elif replicas is not None:
        if "Replicated" not in mode:
            raise UsageError("cannot use --replicas", "a global service runs one task per node", "omit it")
        mode["Replicated"]["Replicas"] = replicas


def _set_swap(spec: ServiceSpec, resources: JsonObject) -> Iterator[str]:
    """Copies ``--memory-swap`` from the document's `resources` to the spec's limits, and yields warnings.

    The swap fields need this separate step, because they are newer than the Docker API version that the conversion
    implements.
    """
    limits = spec.task.resources.limits
    if (swap := resources.get("SwapBytes")) is not None:
        if not limits.memory_bytes:
            raise UsageError("--memory-swap needs a memory limit", "", "add --limit-memory")
        limits.memory_swap_bytes = swap if swap < 0 else limits.memory_bytes + swap
    if resources.get("MemorySwappiness", -1) != -1:
        yield "--memory-swappiness has no effect: cgroup v2 has no such setting"
