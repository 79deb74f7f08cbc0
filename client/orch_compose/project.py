"""Parses a stack file's top-level ``networks``, ``volumes``, ``secrets`` and ``configs``.

The results are recorded in a `Project`, where the service parsers look them up.
"""

import ipaddress
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from orch_compose.inputs import Inputs
from orch_compose.loaded_stack import ContentOrigin, RelativeMount
from orch_compose.syntax.budget import Budget
from orch_compose.syntax.nodes import MapNode, Mark, Node, ScalarNode
from orch_compose.syntax.report import Cause, Report
from orch_compose.syntax.view import MappingView
from orch_compose.volume_policies import read_policies
from orch_model.ingress.route_secrets import route_secrets
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.features import (
    CLOUD_METADATA,
    DIRECT_DRIVERS,
    ENCRYPTED_OPTION,
    HOST,
    MTU_OPTION,
    NONE,
    set_encryption,
)
from orch_model.services.secret_variables import secret_references
from orch_model.templates import files
from orch_model.templates.placeholders import fill_in
from orch_model.volumes import drivers
from orch_model.volumes.drivers import VOLUME_NAME
from orch_model.volumes.policies import record_name
from orch_proto import defaults
from orch_proto.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec, VolumeSpec
from orch_proto.types_pb2 import Annotations, Ipam, IpamPool, VolumeDriverConfig

DEFAULT_NETWORK: Final = "default"
#: A placeholder for the data of a secret or config that keeps the content stored in the cluster. It is not valid UTF-8,
#: so no text can be mistaken for it.
KEPT_DATA: Final = b"\xffkept"

_OBJECT_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9_.-]*[A-Za-z0-9])?")


class Definition(NamedTuple):
    """A network, volume, secret or config that is declared at the top level of a stack file.

    ``name`` is the object's full name in the cluster, such as ``shop_data`` for the key ``data``.
    """

    name: str
    external: bool
    labels: Mapping[str, str] = frozendict()
    #: For a network, the IP versions (4, 6 or both) for which the file gives a subnet.
    subnets: frozenset[int] = frozenset()


@dataclass(slots=True)
class Project:
    """The state that is shared while a stack's services are parsed: its variables, top-level objects and report.

    The dicts of networks, volumes, secrets and configs are indexed by the objects' keys in the stack file. The
    ``used_*`` sets collect the keys that services refer to, as the services are parsed.
    """

    stack: str
    directory: str
    variables: Mapping[str, str]
    inputs: Inputs
    report: Report
    networks: dict[str, Definition] = field(default_factory=dict)
    volumes: dict[str, Definition] = field(default_factory=dict)
    secrets: dict[str, Definition] = field(default_factory=dict)
    secret_data: dict[str, bytes] = field(default_factory=dict, repr=False)
    #: The secrets that image builds use, by key. Each has its own report for errors about unavailable content, because
    #: those errors matter only if the image is built or a service also uses the secret.
    build_secrets: dict[str, Report] = field(default_factory=dict)
    configs: dict[str, Definition] = field(default_factory=dict)
    #: The volumes whose driver options bind a host directory, as (host path, read-only) by key.
    bound_volumes: dict[str, tuple[str, bool]] = field(default_factory=dict)
    #: The keys of the `bound_volumes` whose directory is written as a relative path.
    relative_volumes: set[str] = field(default_factory=set)
    #: The driver configuration, by key, of each volume that has driver options or a driver other than ``local``.
    volume_drivers: dict[str, VolumeDriverConfig] = field(default_factory=dict, repr=False)
    #: The attribute path where each route is defined, by route name (host and path). It is used to detect duplicates.
    routes: dict[str, str] = field(default_factory=dict)
    #: The file and line where each route is defined, by route name. See `LoadedStack.route_marks`.
    route_marks: dict[str, Mark] = field(default_factory=dict)
    relative_mounts: list[RelativeMount] = field(default_factory=list)
    used_networks: set[str] = field(default_factory=set)
    used_volumes: set[str] = field(default_factory=set)
    #: Whether the stack is only being validated, in which case secrets and configs need not be available.
    check_only: bool = False
    #: Whether the secrets and configs that come from a file, or from a variable that is not stored, get `KEPT_DATA`.
    keeps_content: bool = False
    #: See `LoadedStack.content_origins`.
    content_origins: dict[str, ContentOrigin] = field(default_factory=dict)
    budget: Budget = field(default_factory=Budget)

    def path(self, text: str) -> str:
        """Resolves a path against the project directory, expanding ``~`` from HOME."""
        if text == "~" or text.startswith("~/"):
            text = self.variables.get("HOME", "~") + text[1:]
        return os.path.normpath(os.path.join(self.directory, text))

    def variables_at(self, node: Node | None) -> Mapping[str, str]:
        """Returns the environment variables that apply to a YAML value.

        A value from an included file uses the variables of that file's project. Any other value uses the main
        project's.
        """
        return node.scope if isinstance(node, ScalarNode) and node.scope is not None else self.variables

    def labels(self, own: Mapping[str, str]) -> dict[str, str]:
        """Returns the labels `own` plus ``com.docker.stack.namespace``, the label that names an object's stack."""
        return {**own, NAMESPACE_LABEL: self.stack}


def _read_definition(view: MappingView, key: str, stack: str, *, placeholders: bool = False) -> Definition:
    """Parses the name, ``external`` and labels of a top-level network, volume, secret or config.

    The name defaults to ``<stack>_<key>``, or to the key alone for an external object. If `placeholders` is true, the
    name may contain placeholders such as ``{{.Task.Slot}}``.
    """
    external = view.get("external")
    name = view.text("name")
    is_external = False
    if isinstance(external, MapNode):
        is_external = True
        old = view.view("external").text("name")
        if old is not None and name is not None and old != name:
            view.error("external", "external.name and name differ", "", "remove external.name")
        name = name or old
    elif isinstance(external, ScalarNode):
        is_external = view.boolean("external") or False
    full = name or (key if is_external else f"{stack}_{key}")
    mark_key = "name" if name else ""
    is_valid = VOLUME_NAME.match(fill_in(full, "x")) if placeholders else _OBJECT_NAME.fullmatch(full)
    if not is_valid:
        view.error(
            mark_key,
            f"{full!r} is not a valid name",
            "use letters, digits, -, _ and ., starting and ending with a letter or digit",
        )
    return Definition(full, is_external, view.label_pairs("labels"))


def _reject_with_external(view: MappingView, item: Definition, keys: tuple[str, ...]) -> None:
    for key in keys:
        if item.external and view.has(key):
            view.error(
                key,
                "cannot be set together with external",
                "orch does not modify external objects",
                f"remove {key} or external",
            )


def _warn_if_set(view: MappingView, keys: tuple[str, ...]) -> None:
    """Warns about each of `keys` that is set on an external object, where it has no effect, as in Swarm."""
    for key in filter(view.has, keys):
        view.warn(key, "has no effect together with external", "orch does not modify external objects")


# ---- networks ----------------------------------------------------------------------------------------


def read_networks(root: MappingView, project: Project) -> dict[str, NetworkSpec]:
    """Parses the top-level ``networks``, records them in `project`, and returns their specs by key in the file.

    The implicit ``default`` network is always included. The spec of an external network has only a name.
    """
    specs = {}
    tables = dict(root.named("networks"))
    if DEFAULT_NETWORK not in tables:
        tables[DEFAULT_NETWORK] = MappingView(None, f"networks.{DEFAULT_NETWORK}", project.report)
    used = {DEFAULT_NETWORK}
    for _, service in root.named("services"):
        used.update([*dict(service.named("networks")), *service.strings("network_mode")])
    for key, table in tables.items():
        # Swarm never creates an unused network, so errors in its definition are downgraded to warnings.
        is_used = key in used or table.text("name") in used or f"{project.stack}_{key}" in used
        view = table if is_used else MappingView(table.node, table.path, Report())
        item = _read_definition(view, key, project.stack)
        spec = _network_spec(view, item, project)
        subnets = frozenset(6 if ":" in pool.subnet else 4 for pool in spec.ipam.pools if pool.subnet)
        project.networks[key] = item._replace(subnets=subnets)
        specs[key] = spec
        if is_used:
            continue
        for problem in (*view.report.problems, *view.report.warnings):
            project.report.warn(problem.mark, problem.path, problem.what, "no service uses this network", problem.hint)
    return specs


def _network_spec(view: MappingView, item: Definition, project: Project) -> NetworkSpec:
    if item.external:
        _warn_if_set(view, ("driver_opts", "ipam", "internal", "labels"))
        return NetworkSpec(annotations=Annotations(name=item.name))
    spec = NetworkSpec(
        annotations=Annotations(name=item.name, labels=project.labels(item.labels)),
        driver="overlay",
        internal=view.boolean("internal") or False,
        attachable=view.boolean("attachable") or False,
    )
    driver = view.text("driver")
    if driver in DIRECT_DRIVERS:
        spec.driver = driver
    elif driver not in (None, "overlay", "bridge", "default"):
        is_predefined = driver in (HOST, "null", NONE)
        view.error(
            "driver",
            f"the driver {driver!r} is not supported",
            "stack networks must be overlay, macvlan or ipvlan",
            "for the host network, use network_mode: host" if is_predefined else "use overlay, or omit the driver",
        )
    _driver_options(view, spec)
    _ipam(view.view("ipam"), spec)
    _read_address_families(view, spec)
    return spec


def _read_address_families(view: MappingView, spec: NetworkSpec) -> None:
    """Reads a network's ``enable_ipv4`` and ``enable_ipv6`` into its spec, and reports conflicts with its subnets.

    IPv4 is enabled by default. IPv6 is enabled if the file asks for it or gives an IPv6 subnet. If the file does not
    mention IPv6, the cluster decides.
    """
    subnets = {6 if ":" in pool.subnet else 4: pool.subnet for pool in spec.ipam.pools if pool.subnet}
    enabled = {4: view.boolean("enable_ipv4"), 6: view.boolean("enable_ipv6")}
    for version, subnet in subnets.items():
        if enabled[version] is False:
            key = f"enable_ipv{version}"
            view.error(key, f"conflicts with the subnet {subnet}", "", "remove one of them")
    spec.disable_ipv4 = enabled[4] is False
    spec.enable_ipv6 = bool(enabled[6]) or 6 in subnets
    spec.disable_ipv6 = enabled[6] is False
    if spec.disable_ipv4 and not spec.enable_ipv6:
        view.error("enable_ipv4", "cannot disable IPv4", "the network has no IPv6", "add enable_ipv6: true")


def _driver_options(view: MappingView, spec: NetworkSpec) -> None:
    options = view.view("driver_opts")
    for name in options.node.entries:
        if name in ("mtu", MTU_OPTION):
            spec.mtu = options.integer(name, defaults.NETWORK_MTU_MIN, defaults.NETWORK_MTU_MAX) or 0
        elif name == ENCRYPTED_OPTION:
            value = options.scalar(name)
            set_encryption(spec, "" if value is None else value.text)
        elif spec.driver in DIRECT_DRIVERS or name == CLOUD_METADATA:
            spec.driver_options[name] = options.text(name) or ""
        else:
            options.warn(name, "has no effect", f"overlay networks support mtu, encrypted and {CLOUD_METADATA}")


def _ipam(view: MappingView, spec: NetworkSpec) -> None:
    driver = view.text("driver")
    if driver not in (None, "default"):
        view.error(
            "driver",
            f"the driver {driver!r} is not supported",
            "orch allocates addresses itself",
            "use default, or omit the driver",
        )
    pools = []
    for node, path in view.items("config"):
        pool = MappingView(node, path, view.report)
        pools.append(
            IpamPool(
                subnet=_network_text(pool, "subnet"),
                gateway=_address_text(pool, "gateway"),
                ip_range=_network_text(pool, "ip_range"),
                auxiliary_addresses={
                    name: _address_text(pool.view("aux_addresses"), name)
                    for name in pool.view("aux_addresses").node.entries
                },
            )
        )
    if pools:
        spec.ipam.CopyFrom(Ipam(driver="default", pools=pools))


def _network_text(view: MappingView, key: str) -> str:
    text = view.text(key)
    if text is None:
        return ""
    try:
        network = ipaddress.ip_network(text, strict=False)
    except ValueError as error:
        view.error(key, f"{text!r} is not a valid subnet", str(error), "write it as 10.0.9.0/24 or fd00:9::/64")
        return ""
    return str(network)


def _address_text(view: MappingView, key: str) -> str:
    text = view.text(key)
    if text is None:
        return ""
    try:
        return str(ipaddress.ip_address(text))
    except ValueError as error:
        view.error(key, f"{text!r} is not a valid IP address", str(error))
        return ""


# ---- volumes -----------------------------------------------------------------------------------------


def read_volumes(root: MappingView, project: Project) -> dict[str, VolumeSpec]:
    """Parses the top-level ``volumes``, records them in `project`, and returns their specs by key in the file."""
    specs = {}
    for key, view in root.named("volumes"):
        item = _read_definition(view, key, project.stack, placeholders=True)
        _reject_with_external(view, item, ("driver", "driver_opts", "labels", "x-orch"))
        driver = _read_volume_driver(view, key, project)
        if driver.options or driver.name != drivers.LOCAL:
            project.volume_drivers[key] = driver
        project.volumes[key] = item
        annotations = Annotations(name=record_name(item.name), labels=project.labels(item.labels))
        specs[key] = VolumeSpec(annotations=annotations, driver=driver.name, driver_options=driver.options)
        read_policies(view, specs[key])
    return specs


def _read_volume_driver(view: MappingView, key: str, project: Project) -> VolumeDriverConfig:
    """Returns the driver configuration from a top-level volume's ``driver`` and ``driver_opts``.

    If the options bind a host directory, the volume is also added to `Project.bound_volumes`.
    """
    name = view.text("driver", empty=True) or ""
    options = view.label_pairs("driver_opts")
    if not drivers.is_local_driver(name):
        view.warn(
            "driver",
            f"tasks that mount this volume will stay pending: no node has the volume plugin {name!r}",
            "orch does not support volume plugins",
            "use the local driver; its driver_opts can mount NFS, CIFS and block devices",
        )
        return VolumeDriverConfig(name=name, options=options)
    options_view = view.view("driver_opts")
    for unknown in sorted(options.keys() - drivers.LOCAL_OPTIONS):
        options_view.warn(unknown, "has no effect", "the local driver takes type, device and o")
    options = {option: options[option] for option in drivers.LOCAL_OPTIONS if options.get(option)}
    file_system = drivers.FileSystem.parse(options)
    if file_system.is_bind and file_system.device:
        # Like Compose, resolve a relative path against the directory of the file.
        project.bound_volumes[key] = (project.path(file_system.device), "ro" in file_system.options)
        device = options_view.scalar("device")
        if device is not None and device.is_relative_path:
            project.relative_volumes.add(key)
    elif options and (problem := drivers.options_problem(options)):
        hint = "for example type: nfs, device: ':/export', o: addr=SERVER"
        view.warn("driver_opts", "a service that mounts this volume cannot be deployed", problem, hint)
    return VolumeDriverConfig(name=drivers.LOCAL, options=options)


# ---- secrets and configs -----------------------------------------------------------------------------


def read_secrets(root: MappingView, project: Project) -> list[SecretSpec]:
    """Parses the top-level ``secrets`` into `project`, and returns the specs, with data, of the non-external ones."""
    specs = []
    for key, view in root.named("secrets"):
        item, data = _read_secret_or_config(
            view, key, project, defaults.SECRET_BYTES, ("file", "environment"), deferred=project.build_secrets.get(key)
        )
        project.secrets[key] = item
        if data is not None:
            project.secret_data[key] = data
            specs.append(
                SecretSpec(
                    annotations=Annotations(name=item.name, labels=project.labels(item.labels)),
                    data=data,
                    templated=_is_template(view),
                )
            )
    return specs


def stored_secrets(
    secrets: Sequence[SecretSpec], services: Sequence[ServiceSpec], project: Project
) -> list[SecretSpec]:
    """Returns the secrets to store in the cluster, leaving out those that only image builds use.

    If a service or route also uses a build secret whose content is unavailable, that error is reported now.
    """
    used = {use.secret_name for service in services for use in secret_references(service.task.container)}
    used.update(use.name for service in services for use in route_secrets(service.endpoint.routes))
    stored = set()
    for key, item in project.secrets.items():
        if key not in project.build_secrets:
            stored.add(item.name)
        elif item.name in used:
            stored.add(item.name)
            project.report.problems += project.build_secrets[key].problems
    return [secret for secret in secrets if secret.annotations.name in stored]


def read_configs(root: MappingView, project: Project) -> list[ConfigSpec]:
    """Parses the top-level ``configs`` into `project`, and returns the specs, with data, of the non-external ones."""
    specs = []
    for key, view in root.named("configs"):
        item, data = _read_secret_or_config(
            view, key, project, defaults.CONFIG_BYTES, ("file", "environment", "content")
        )
        project.configs[key] = item
        if data is not None:
            specs.append(
                ConfigSpec(
                    annotations=Annotations(name=item.name, labels=project.labels(item.labels)),
                    data=data,
                    templated=_is_template(view),
                )
            )
    return specs


def _is_template(view: MappingView) -> bool:
    return view.choice("template_driver", (files.DRIVER,)) is not None


def _read_secret_or_config(
    view: MappingView,
    key: str,
    project: Project,
    limit: int,
    sources: tuple[str, ...],
    *,
    deferred: Report | None = None,
) -> tuple[Definition, bytes | None]:
    """Parses a top-level secret or config, reads its content, and returns (definition, content).

    The content is None if the object is external or invalid, or if the content is unavailable. `limit` is its maximum
    size in bytes, and `sources` lists the keys that may provide it, such as ``file``. If `deferred` is given, errors
    about unavailable content go to that report instead of the main one.
    """
    item = _read_definition(view, key, project.stack)
    if len(item.name) > defaults.SECRET_NAME_LENGTH:
        view.error("name", f"the name {item.name!r} is too long", f"at most {defaults.SECRET_NAME_LENGTH} characters")
    if item.external:
        _warn_if_set(view, (*sources, "labels", "template_driver"))
        return item, None
    present = [source for source in sources if view.get(source) is not None]
    if len(present) != 1:
        what = "more than one source is given" if present else "no source is given"
        view.error(present[1] if present else "", what, "", f"set one of {', '.join(sources)} or external: true")
        return item, None
    with project.inputs.reading_content():
        data = _read_source(view, present[0], item.name, project, limit=limit, deferred=deferred)
    if data is not None and len(data) > limit:
        view.error(
            present[0],
            f"the content is too large ({len(data)} bytes)",
            f"the limit is {limit} bytes",
            "mount a volume instead",
        )
        return item, None
    return item, data


def _read_source(
    view: MappingView, source: str, name: str, project: Project, *, limit: int, deferred: Report | None
) -> bytes | None:
    text = view.text(source, empty=True)
    if text is None:
        return None
    if source == "content":
        return text.encode()
    location = f"${text}" if source == "environment" else text
    project.content_origins[name] = ContentOrigin(location, view.mark(source), view.where(source))
    variables = project.variables_at(view.get(source))
    if source == "environment" and text in variables and (project.inputs.is_stored(text) or not project.keeps_content):
        return variables[text].encode("utf-8", "surrogateescape")
    if project.keeps_content:
        return KEPT_DATA
    unavailable = view.warn if project.check_only else MappingView(view.node, view.path, deferred or view.report).error
    if not text:
        unavailable(source, "the value is empty", "a deploy needs it")
    elif source == "environment":
        unavailable(
            source,
            f"the variable {text} is not set",
            "its value is the content",
            "set it before you deploy",
            cause=Cause.UNSET_VARIABLE,
        )
    else:
        try:
            return project.inputs.read_file(project.path(text), limit)
        except OSError as error:
            hint = "a deploy needs it; paths are relative to the directory of the first file"
            unavailable(
                source,
                f"cannot read {project.path(text)}",
                error.strerror or str(error),
                hint,
                cause=Cause.UNREADABLE_FILE,
            )
    return None
