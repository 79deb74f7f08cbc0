"""Joins the services with ``network_mode: service:NAME`` to their partners."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from orch_compose.syntax.view import MappingView
from orch_model.services.pods import (
    TOO_LARGE,
    count_problem,
    partner_of,
    partner_problem,
    partners_of,
    sidecar_problems,
)
from orch_proto import defaults
from orch_proto.specs_pb2 import ServiceSpec


def join_pods(root: MappingView, stack: str, services: Iterable[ServiceSpec]) -> None:
    """Checks each sidecar, gives it the mode of the pod's owner, and makes its name an alias of the owner."""
    specs = {spec.annotations.name: spec for spec in services}
    views = {f"{stack}_{key}": view for key, view in root.named("services")}
    sidecars = [spec for spec in specs.values() if partner_of(spec.task)]
    joined: Counter[str] = Counter()
    for spec in sidecars:
        view = views[spec.annotations.name]
        partners = partners_of(spec, specs)
        owner = specs.get(partners[-1], spec)  # a missing one is reported below
        joined[partners[-1]] += 1
        if joined[partners[-1]] == defaults.POD_SERVICES:
            view.error("network_mode", TOO_LARGE)
        for key, problem in sidecar_problems(spec):
            inner, _, last = key.rpartition(".")
            _within(view, inner).error(last, problem)
        _follow_mode(view, spec, owner)
        # Each task waits for its own partner, so an update does not have to wait for all of them.
        for dependency in [item for item in spec.depends_on if item.service in partners]:
            spec.depends_on.remove(dependency)
        alias = spec.annotations.name.removeprefix(f"{stack}_")
        for attachment in owner.task.networks:
            if alias not in attachment.aliases:
                attachment.aliases.append(alias)
    for spec in sidecars:
        if problem := partner_problem(spec, specs):
            views[spec.annotations.name].error("network_mode", problem)


def _follow_mode(view: MappingView, spec: ServiceSpec, owner: ServiceSpec) -> None:
    """Gives a sidecar the owner's mode and count, unless the file has its own for it."""
    deploy = view.view("deploy")
    count_view, count_key = (deploy, "replicas") if deploy.has("replicas") else (view, "scale")
    if count_view.has(count_key):
        if owner.mode.HasField("replicated") and spec.mode != owner.mode:
            count_view.error(count_key, count_problem(spec))
    elif deploy.text("mode") in (None, owner.mode.WhichOneof("mode")):
        spec.mode.CopyFrom(owner.mode)


def _within(view: MappingView, path: str) -> MappingView:
    for key in filter(None, path.split(".")):
        view = view.view(key)
    return view
