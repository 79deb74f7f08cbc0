"""Loads a stack file that has no directory or environment, such as a file that was edited in the web UI.

This module never reads other files or environment variables. Content that would normally come from them, such as the
data of a secret, is taken from the stack that is stored in the cluster.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from typing import Final

from orch_compose.export import export_stack, seccomp_file
from orch_compose.loader import LoadedStack, LoadOptions, SourceFile, build_stack, load_model
from orch_compose.project import KEPT_DATA
from orch_compose.sources import DOTENV
from orch_compose.syntax.nodes import MapNode, ScalarNode
from orch_compose.syntax.report import Cause, ComposeError, Problem, Report
from orch_compose.syntax.view import MappingView
from orch_model.ingress.syntax import route_name
from orch_model.services.default_restart import let_finish
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND

_NO_FILES: Final = "the web UI cannot read other files"
_USE_THE_COMMAND: Final = "or deploy the file with orch deploy"
#: A placeholder path that means "keep the stored content" of a secret or config. No real path contains a NUL.
_KEPT: Final = "\0kept"


def editable_text(stored: StackSpec, source: str) -> str:
    """Returns the stack file to show in the web UI's editor for a stored stack.

    This is `source`, the text that was deployed, if it needs no other files or variables and still matches the stored
    specs. Otherwise it is a file exported from the specs.
    """
    exported = export_stack(stored)
    with suppress(ComposeError):
        if source and _with_route_ports(_load(source, stored).spec, stored) == _load(exported, stored).spec:
            return source
    return exported


def _with_route_ports(spec: StackSpec, stored: StackSpec) -> StackSpec:
    """Fills in the missing ports of the routes in `spec` from the same routes in `stored`, and returns `spec`.

    The managers take a route's missing port from the image, so a freshly loaded file lacks these ports and would never
    compare equal to the stored stack.
    """
    ports = {route_name(route): route.port for service in stored.services for route in service.endpoint.routes}
    for service in spec.services:
        for route in service.endpoint.routes:
            route.port = route.port or ports.get(route_name(route), 0)
    return spec


def _choose_restart_conditions(loaded: LoadedStack, stored: StackSpec) -> None:
    """Sets the restart conditions that a deploy would choose, so that the specs can be compared with `stored`."""
    current = {service.annotations.name: service for service in stored.services}
    for service in loaded.spec.services:
        if service.annotations.name in loaded.may_finish:
            let_finish(service, current.get(service.annotations.name))


def load_isolated(text: str, stored: StackSpec) -> LoadedStack:
    """Loads the text of an edited stack file without reading any other file or environment variable.

    Secrets and configs that come from a file or a variable keep their content from `stored`, the stack as it is
    currently deployed. For a new stack, `stored` has only the name. No images are built.

    Raises:
        ComposeError: the file is invalid, or needs other files or variables.
    """
    loaded = _load(text, stored)
    unedited = StackSpec()
    with suppress(ComposeError):
        unedited = _load(export_stack(stored), stored).spec
    # A service that the user did not edit keeps its stored spec exactly. Another client may have written that spec in a
    # form that no stack file produces, which would otherwise look like a change.
    current = {service.annotations.name: service for service in stored.services}
    for service in loaded.spec.services:
        if service in unedited.services:
            service.CopyFrom(current.get(service.annotations.name, service))
    # An exported file also declares the volumes that are defined only by a service's mounts. Unless the user edited
    # them, they must not become new objects of the stack.
    owned = {volume.annotations.name for volume in stored.volumes}
    for volume in unedited.volumes:
        if volume.annotations.name not in owned and volume in loaded.spec.volumes:
            loaded.spec.volumes.remove(volume)
    return loaded


def _load(text: str, stored: StackSpec) -> LoadedStack:
    files = {seccomp_file(item): item.task.container.privileges.seccomp for item in stored.services}

    def read_file(path: str, _limit: int) -> bytes:
        if path == _KEPT:
            return KEPT_DATA
        if files.get(path):
            return files[path].encode()
        raise PermissionError(errno.EACCES, _NO_FILES)

    # With an empty directory, relative paths stay relative. Passing an empty env file keeps the loader from reading
    # .env.
    options = LoadOptions("", {}, stored.name, env_files=(SourceFile(DOTENV, ""),))
    file = SourceFile(f"{stored.name}.yml", text)
    report = Report()
    try:
        model = load_model([file], options, read_file)
        root = MappingView(model.root, "", report)
        missing = _keep_contents(root, stored, model.build_secrets)
        loaded = build_stack(model, text, read_file)
        for secret in loaded.spec.secrets:
            report.problems += missing.get(secret.annotations.name, ())
        _check_services(root, loaded.spec)
        _choose_restart_conditions(loaded, stored)
        for warning in loaded.warnings:
            # This is an error here, because the resulting empty string could overwrite a password.
            if warning.cause == Cause.UNSET_VARIABLE:
                advice = f"write the value, or $$ for a dollar sign, {_USE_THE_COMMAND}"
                report.error(warning.mark, warning.path, warning.what, "the web UI has no variables", advice)
    except ComposeError as error:
        own = (problem for problem in error.problems if not problem.mark or problem.mark.file == file.name)
        report.problems += [_with_advice(problem) for problem in own if problem not in report.problems]
        if not report.problems:
            raise
    report.raise_if_problems()
    _list_kept(loaded.spec)
    return loaded._replace(builds=(), warnings=(*loaded.warnings, *report.warnings))


def _list_kept(spec: StackSpec) -> None:
    """Marks the secrets and configs whose data is the placeholder `KEPT_DATA` as keeping their stored content.

    Their data is cleared, and their names are added to the spec's ``kept_secrets`` or ``kept_configs``. The
    placeholders come from `_keep_contents`.
    """
    for items, kept in ((spec.secrets, spec.kept_secrets), (spec.configs, spec.kept_configs)):
        for item in items:
            if item.data == KEPT_DATA:
                item.ClearField("data")
                kept.append(item.annotations.name)


def _with_advice(problem: Problem) -> Problem:
    advice = f"put its settings into this file, {_USE_THE_COMMAND}"
    return problem._replace(hint=advice) if problem.cause == Cause.UNREADABLE_FILE else problem


def _keep_contents(root: MappingView, stored: StackSpec, build_secrets: frozenset[str]) -> dict[str, list[Problem]]:
    """Rewrites the secrets and configs that come from a file or a variable so that they use their stored content.

    Their source in the parsed file is replaced with the placeholder path `_KEPT`. A secret or config that the stored
    stack does not have is reported as an error.

    Returns:
        The errors about missing `build_secrets`, by secret name, instead of reporting them. The caller reports these
        only if a service also uses the secret at run time.
    """
    missing: dict[str, list[Problem]] = {}
    for section, noun in (("secrets", "secret"), ("configs", "config")):
        names = {item.annotations.name for item in getattr(stored, section)}
        for key, view in root.named(section):
            source = next(filter(view.has, ("file", "environment")), "")
            if not source or _is_external(view):
                continue
            name = view.text("name") or f"{stored.name}_{key}"
            if name not in names:
                inline = "write it as content:, or " if noun == "config" else ""
                advice = f"{inline}run `orch {noun} create {name} FILE` and declare it external, {_USE_THE_COMMAND}"
                report = view.report
                if noun == "secret" and key in build_secrets:
                    report = Report(problems=missing.setdefault(name, []))
                what = f"the stack has no stored {noun} {name}"
                MappingView(view.node, view.path, report).error(source, what, _NO_FILES + " or variables", advice)
            entries = {other: node for other, node in view.node.entries.items() if other != source}
            entries["file"] = ScalarNode(_KEPT, _KEPT, view.mark(source))
            root.view(section).node.entries[key] = MapNode(entries, view.node.mark, view.node.key_marks)
    return missing


def _is_external(view: MappingView) -> bool:
    return isinstance(view.get("external"), MapNode) or bool(view.boolean("external"))


def _check_services(root: MappingView, spec: StackSpec) -> None:
    """Reports the service settings that depend on the user's machine, and so cannot work in the web UI.

    ``build`` and an environment variable without a value cause warnings. A relative bind mount is an error.
    """
    views = sorted(root.named("services"), key=lambda pair: pair[0])  # the same order as `spec.services`
    for (_, view), service in zip(views, spec.services, strict=True):
        container = service.task.container
        if view.has("build"):
            why = f"the service uses the existing image {container.image}"
            view.warn("build", "the web UI does not build images", why, "to build it, use orch deploy")
        for name, value in view.pairs("environment").items():
            if value is None:
                view.warn("environment", f"{name} is left out", "the web UI has no variables", "write its value")
        for mount in container.mounts:
            if mount.type == MOUNT_TYPE_BIND and not mount.source.startswith("/"):
                what = f"the path {mount.source} is relative"
                why = "a file in the web UI is in no directory"
                view.error("volumes", what, why, f"write the absolute path on the node, {_USE_THE_COMMAND}")
