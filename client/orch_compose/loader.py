"""The Compose loader's entry points, which turn stack files and environment variables into a stack's specs.

`load_stack` does the whole job. Its two halves are `load_model`, which merges the files into one YAML tree, and
`build_stack`, which converts that tree into specs.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from orch_compose import project as projects
from orch_compose.inputs import Inputs, ReadFile, project_path
from orch_compose.loaded_stack import LoadedStack, StackName
from orch_compose.predefined import listed, warn_about_ignored
from orch_compose.service.build import build_secret_keys
from orch_compose.service.pods import join_pods
from orch_compose.service.relations import read_relations
from orch_compose.service.spec import read_service
from orch_compose.sources import SourceFile, SourceReader
from orch_compose.stack_name import (
    NameSource,
    directory_stack_name,
    file_stack_name,
    normalize_stack_name,
    stack_name_problem,
)
from orch_compose.syntax.encoding import replace_invalid
from orch_compose.syntax.interpolation import interpolate, layered
from orch_compose.syntax.nodes import MapNode, Mark, Node, is_null
from orch_compose.syntax.report import ComposeError, Origin, Problem, Report
from orch_compose.syntax.view import MappingView
from orch_model.labels import DIRECTORY_VOLUME_PREFIX
from orch_model.services.default_restart import has_route_or_port
from orch_model.stored_variables import hide_values
from orch_model.templates.placeholders import has_placeholder
from orch_model.volumes.protection import has_policy
from orch_proto.specs_pb2 import StackFile, StackSource, StackSpec
from orch_support.text import did_you_mean

__all__ = [
    "LoadOptions",
    "LoadedStack",
    "Model",
    "SourceFile",
    "build_stack",
    "load_model",
    "load_stack",
    "read_from_disk",
    "stack_name",
]


class Model(NamedTuple):
    """A stack's files merged into one interpolated YAML tree, with the context needed to convert it into specs.

    The tree, ``root``, is what ``orch stack config`` prints.
    """

    name: str
    root: MapNode
    directory: str
    variables: Mapping[str, str]
    warnings: tuple[Problem, ...]
    name_source: NameSource
    inactive_services: tuple[str, ...]
    #: The interpolated values on each source line, so that errors can name their variables. See `Report.origins`.
    origins: Mapping[Mark | None, list[Origin]]
    #: The keys of the secrets that are listed in any service's ``build.secrets``, including inactive services.
    build_secrets: frozenset[str]
    #: Reads the files that the tree refers to, and records them and the variables for the release.
    inputs: Inputs
    #: The directory that ``~`` stands for.
    home: str
    profiles: frozenset[str]


class LoadOptions(NamedTuple):
    """Options for loading a stack.

    Args:
        directory: The base for relative paths, normally the directory of the first file.
        environment: The client's environment variables.
        stack: The stack name from the command line. If it is empty, the fallbacks in `NameSource` apply.
        profiles: The active profiles. ``*`` activates all. Defaults to ``COMPOSE_PROFILES``.
        env_files: The ``--env-file`` files in order. Defaults to ``.env`` in the base directory, if present.
        names_after_file: Whether the stack may be named after the first file, such as ``shop`` for ``shop.yml``.
        warnings: Warnings that the caller collected while finding the files. They are included in the result.
        stored_variables: The variables that are stored with the stack. They take precedence over all others.
        keeps_content: Whether secrets and configs keep their deployed content, unless a stored variable provides it.
    """

    directory: str
    environment: Mapping[str, str]
    stack: str = ""
    profiles: frozenset[str] = frozenset()
    env_files: tuple[SourceFile, ...] = ()
    names_after_file: bool = True
    warnings: tuple[Problem, ...] = ()
    stored_variables: Mapping[str, str] = frozendict()
    keeps_content: bool = False


def read_from_disk(path: str, limit: int) -> bytes:
    """Reads at most ``limit + 1`` bytes of a file. The extra byte lets the caller detect a file over the limit."""
    with open(path, "rb") as stream:
        return stream.read(limit + 1)


def stack_name(files: Sequence[SourceFile], options: LoadOptions, read_file: ReadFile = read_from_disk) -> StackName:
    """Returns a stack's name. Unlike the rest of the stack, the name does not depend on stored variables.

    Raises:
        ComposeError: A file cannot be parsed, or the name is not valid.
    """
    report = Report(warnings=list(options.warnings))
    raw, variables = _parse(files, options._replace(stored_variables={}), read_file, report)
    name, source = _stack_name(raw, files[0].name, options, variables, report)
    for root in raw:
        if "name" in root.entries and not options.stack:
            interpolate(root.entries["name"], variables, "name", report, set())  # This reports unset variables.
    report.raise_if_problems()
    return StackName(name, source, tuple(report.warnings))


def _parse(
    files: Sequence[SourceFile], options: LoadOptions, read_file: ReadFile, report: Report
) -> tuple[list[MapNode], Mapping[str, str]]:
    """Returns the YAML trees of the files, and the client's variables, from its environment and its env files."""
    reader = SourceReader(read_file, report)
    stored = options.stored_variables
    from_files = reader.env_file_variables(options.directory, options.env_files, layered(stored, options.environment))
    raw = reader.parse_all(files)
    report.raise_if_problems()
    if not raw:
        raise ComposeError([Problem(None, "", "no stack file was specified", "", "pass one as an argument or with -c")])
    return raw, {**from_files, **options.environment}


def load_model(files: Sequence[SourceFile], options: LoadOptions, read_file: ReadFile = read_from_disk) -> Model:
    """Parses, interpolates, validates and merges a stack's files into one YAML tree, and determines the stack's name.

    Services whose profiles are not active are removed from the tree.

    Raises:
        ComposeError: The stack is invalid. The error lists every problem found.
    """
    report = Report(warnings=list(options.warnings))
    stored = options.stored_variables
    raw, local = _parse(files, options, read_file, report)
    name, name_source = _stack_name(raw, files[0].name, options, local, report)
    variables = {"COMPOSE_PROJECT_NAME": name, "STACK": name, **local, **stored}
    warn_about_ignored(variables, report)
    _warn_about_project_name(name, name_source, variables["COMPOSE_PROJECT_NAME"], files, report)
    if not options.keeps_content:
        _warn_about_overridden(name, local, stored, report)
    inputs = Inputs(read_file, options.directory, stored)
    watched = inputs.watch(variables)
    combined = SourceReader(inputs.read_file, report).combine(raw, options.directory, watched)
    merged, skipped = _active_services(combined, options.profiles, variables, report)
    report.raise_if_problems()
    return Model(
        name,
        merged,
        options.directory,
        watched,
        tuple(report.warnings),
        name_source,
        inactive_services=tuple(f"{name}_{key}" for key in skipped),
        origins=report.origins,
        build_secrets=build_secret_keys(MappingView(combined, "", Report())),
        inputs=inputs,
        home=variables.get("HOME", ""),
        profiles=options.profiles or frozenset(listed(variables, "COMPOSE_PROFILES")),
    )


def _warn_about_overridden(stack: str, local: Mapping[str, str], stored: Mapping[str, str], report: Report) -> None:
    for name in sorted(stored):
        if local.get(name, stored[name]) != stored[name]:
            advice = f"change it with `orch env set {stack} {name}=…`, or remove it with `orch env rm {stack} {name}`"
            report.warn(None, name, "its local value is ignored", "the stack has a stored value", advice)


def load_stack(files: Sequence[SourceFile], options: LoadOptions, read_file: ReadFile = read_from_disk) -> LoadedStack:
    """Loads a stack's Compose files, and returns the specs to deploy with the images to build.

    Later files override earlier ones. `read_file` reads the files that they refer to, such as env files and secrets.
    Errors and warnings do not quote stored values, except those that the files or the stack's name contain anyway.

    Raises:
        ComposeError: The stack is invalid. The error lists every problem found.
    """
    public = "\0".join([options.stack, options.directory, *(file.text for file in files)])
    values = [value for value in options.stored_variables.values() if value not in public]
    try:
        model = load_model(files, options, read_file)
        stack = build_stack(model, keeps_content=options.keeps_content)
    except ComposeError as error:
        raise ComposeError(_without_values(problem, values) for problem in error.problems) from None
    written = []
    for file in files:
        path = project_path(file.path, options.directory) if file.path else replace_invalid(file.name)
        written.append(StackFile(path=path, text=replace_invalid(file.text)))
    warnings = tuple(_without_values(warning, values) for warning in stack.warnings)
    return stack._replace(source=model.inputs.source(written, model.profiles), warnings=warnings)


def _without_values(problem: Problem, values: Collection[str]) -> Problem:
    what, why, hint = (hide_values(text, values) for text in (problem.what, problem.why, problem.hint))
    return problem._replace(what=what, why=why, hint=hint)


def build_stack(model: Model, *, check_only: bool = False, keeps_content: bool = False) -> LoadedStack:
    """Converts the merged YAML tree from `load_model` into the stack's specs and image builds, without a source.

    With ``check_only``, a secret or config whose content is unavailable causes a warning instead of an error, and the
    result must not be deployed. `LoadOptions` explains ``keeps_content``.

    Raises:
        ComposeError: The stack is invalid. The error lists every problem found.
    """
    report = Report(warnings=list(model.warnings), origins=dict(model.origins))
    root = MappingView(model.root, "", report)
    project = projects.Project(
        model.name,
        model.directory,
        model.variables,
        model.inputs,
        report,
        check_only=check_only,
        keeps_content=keeps_content,
    )
    project.build_secrets = {key: Report(origins=report.origins) for key in model.build_secrets}
    networks = projects.read_networks(root, project)
    volumes = projects.read_volumes(root, project)
    secrets = projects.read_secrets(root, project)
    configs = projects.read_configs(root, project)
    spec = StackSpec(name=model.name, configs=configs)
    builds = []
    may_finish = []
    relations = read_relations(root)
    for key, view in sorted(root.named("services"), key=lambda pair: pair[0]):
        service, build = read_service(key, view, root, project, relations)
        spec.services.append(service)
        if not (service.task.HasField("restart") or view.has("deploy") or has_route_or_port(service)):
            may_finish.append(service.annotations.name)
        if build is not None:
            builds.append(build)
    join_pods(root, model.name, spec.services)
    spec.secrets.extend(projects.stored_secrets(secrets, spec.services, project))
    report.raise_if_problems()
    for key in sorted(project.used_networks):
        item = project.networks[key]
        if item.external:
            spec.external_networks.append(item.name)
        else:
            spec.networks.append(networks[key])
    for key in sorted(project.used_volumes):
        # A name with placeholders expands to many volumes, which the nodes create. Such a volume needs a stored spec
        # only if it has a policy, such as a backup.
        is_stored = has_policy(volumes[key]) or not has_placeholder(project.volumes[key].name)
        if is_stored and not project.volumes[key].external:
            spec.volumes.append(volumes[key])
    spec.external_secrets.extend(sorted(item.name for item in project.secrets.values() if item.external))
    spec.external_configs.extend(sorted(item.name for item in project.configs.values() if item.external))
    _check_names(spec, report)
    report.raise_if_problems()
    _list_kept(spec)
    return LoadedStack(
        spec,
        tuple(builds),
        tuple(report.warnings),
        StackSource(),
        model.name_source,
        model.inactive_services,
        route_marks=project.route_marks,
        may_finish=tuple(may_finish),
        directory=model.directory,
        relative_mounts=tuple(project.relative_mounts),
        directory_volumes={key: volumes[key] for key in volumes if key.startswith(DIRECTORY_VOLUME_PREFIX)},
        home=model.home,
        content_origins=project.content_origins,
    )


def _list_kept(spec: StackSpec) -> None:
    """Moves the secrets and configs whose data is the placeholder `KEPT_DATA` to the spec's lists of kept content."""
    for items, kept in ((spec.secrets, spec.kept_secrets), (spec.configs, spec.kept_configs)):
        for item in items:
            if item.data == projects.KEPT_DATA:
                item.ClearField("data")
                kept.append(item.annotations.name)


def _check_names(spec: StackSpec, report: Report) -> None:
    for kind, items in (
        ("network", spec.networks),
        ("secret", spec.secrets),
        ("config", spec.configs),
        ("volume", spec.volumes),
    ):
        # Several keys may name the same object if their definitions are identical.
        seen: dict[str, bytes] = {}
        for index in reversed(range(len(items))):
            name = items[index].annotations.name
            content = items[index].SerializeToString(deterministic=True)
            if name not in seen:
                seen[name] = content
            elif seen[name] == content:
                del items[index]
            else:
                report.error(None, f"{kind}s", f"two definitions share the name {name!r}", "", "rename one of them")


def _stack_name(
    roots: list[MapNode], first_file: str, options: LoadOptions, variables: Mapping[str, str], report: Report
) -> tuple[str, NameSource]:
    mark: Mark | None = None
    written = ""
    for root in roots:
        node = root.entries.get("name")
        if node is not None and not is_null(node):
            # Problems are discarded here, because they are reported when the whole file is interpolated later.
            replaced = interpolate(node, variables, "name", Report(), set())
            written = getattr(replaced, "text", "")
            mark = root.mark_of("name")
    candidates = {
        NameSource.COMMAND_LINE: options.stack,
        NameSource.KEY: normalize_stack_name(written) or written,
        NameSource.VARIABLE: variables.get("COMPOSE_PROJECT_NAME", ""),
        NameSource.FILE: file_stack_name(first_file) if options.names_after_file else "",
        NameSource.DIRECTORY: directory_stack_name(options.directory),
    }
    source = next((source for source in NameSource if candidates[source]), NameSource.DIRECTORY)
    name = candidates[source]
    if problem := stack_name_problem(name):
        where = "name"
        if source is not NameSource.KEY:
            mark = None
            where = source.value
        report.error(mark, where, f"{name!r} is not a valid stack name", problem, "set one with --stack NAME")
    return name, source


def _warn_about_project_name(
    name: str, source: NameSource, variable: str, files: Sequence[SourceFile], report: Report
) -> None:
    """Warns if ``COMPOSE_PROJECT_NAME`` differs from the stack's name in a way that may surprise a Compose user.

    This happens if ``name:`` in the file overrides the variable, which Compose does not allow, or if a file uses the
    variable. orch only warns, because adopting Compose's rule would rename running stacks and their volumes.
    """
    if variable in ("", name):
        return
    if source is NameSource.KEY and normalize_stack_name(variable) != name:
        why = "name: in the file takes precedence, unlike in Compose"
        report.warn(
            None, NameSource.VARIABLE, f"the stack is named {name}", why, f"for {variable}, use --stack {variable}"
        )
    elif any(NameSource.VARIABLE in file.text for file in files):
        what = f"it expands to {variable}, although the stack is named {name}"
        report.warn(None, NameSource.VARIABLE, what, "", "write ${STACK} for the stack's name")


def _active_services(
    root: MapNode, requested: frozenset[str], variables: Mapping[str, str], report: Report
) -> tuple[MapNode, list[str]]:
    """Removes the services whose profiles are not active, and returns (the remaining tree, the removed keys).

    The active profiles are `requested`, or else those in ``COMPOSE_PROFILES``. A single warning lists the removed
    services, and it is an error if no service remains.
    """
    profiles = requested or frozenset(listed(variables, "COMPOSE_PROFILES"))
    top = MappingView(root, "", report)
    services = top.view("services").node
    if not services.entries and any(top.view(key) for key in ("networks", "volumes", "secrets", "configs")):
        top.warn("services", "there are no services", "only secrets and configs are created, as in Swarm")
        return root, []
    active: dict[str, Node] = {}
    known: set[str] = set()
    skipped: dict[str, str] = {}
    for key, node in services.entries.items():
        if key.startswith("x-"):
            continue
        if not isinstance(node, MapNode):
            report.error(
                services.mark_of(key),
                f"services.{key}",
                "the service is empty",
                "it needs image or build",
                "add image: name:tag",
            )
            continue
        service_profiles = MappingView(node, f"services.{key}", report).unique_strings("profiles")
        known.update(service_profiles)
        is_requested = "*" in profiles or not profiles.isdisjoint(service_profiles)
        if is_requested or not service_profiles:
            active[key] = node
        else:
            skipped[key] = f"{key} ({', '.join(service_profiles)})"
    for profile in sorted(profiles - known - {"*", ""}):
        what = f"no service has the profile {profile!r}"
        advice = did_you_mean(profile, known) or "check profiles: in the file"
        if requested:
            report.error(None, "--profile", what, "", advice)
        else:  # Only a warning, because one COMPOSE_PROFILES value is often shared by several stacks.
            report.warn(None, "COMPOSE_PROFILES", what, "", advice)
    if skipped:
        report.warn(
            None,
            "profiles",
            f"left out: {', '.join(skipped.values())}",
            "their profiles are not active",
            "use --profile NAME",
        )
    if not active:
        report.error(
            services.mark,
            "services",
            "there are no services",
            "all of them belong to inactive profiles" if skipped else "",
            "add one, or use --profile",
        )
    entries = {**root.entries, "services": MapNode(active, services.mark, services.key_marks)}
    return MapNode(entries, root.mark, root.key_marks), list(skipped)
