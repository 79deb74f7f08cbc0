"""Translates a whole stack, and writes the result as YAML."""

from __future__ import annotations

import copy
import re
from collections import Counter
from dataclasses import dataclass
from typing import Any

import yaml

from orch_compose.export import QuotingDumper
from orch_compose.kubernetes.storage import add_config_maps
from orch_compose.kubernetes.translation import Translation, dns_label, take, untranslated
from orch_compose.kubernetes.workloads import add_workload
from orch_compose.loader import LoadedStack
from orch_model.labels import IMAGE_LABEL, NAMESPACE_LABEL
from orch_model.services.pods import target_chain
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY


class _Dumper(QuotingDumper):
    def ignore_aliases(self, data: Any) -> bool:  # noqa: ARG002 - PyYAML's signature
        return True


# Kubernetes reads these as booleans too.
_Dumper.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile(r"[yYnN]$"), list("yYnN"))
_Dumper.add_representer(
    str, lambda dumper, text: dumper.represent_scalar("tag:yaml.org,2002:str", text, "|" if "\n" in text else None)
)


@dataclass(frozen=True)
class KubernetesManifests:
    """A stack in Kubernetes's terms. It has no secret values."""

    #: The objects, starting with the stack's namespace.
    objects: tuple[dict[str, Any], ...]
    #: What could not be expressed, or behaves differently. Each starts with its place in the stack file.
    notes: tuple[str, ...]
    #: The commands that create the secrets and configs that are left out.
    steps: tuple[str, ...]

    def remarks(self) -> list[str]:
        """Returns the notes and steps under their headings, as lines."""
        groups = {
            "Not expressed, or different on Kubernetes:": self.notes,
            "Create these in the namespace:": self.steps,
        }
        lines = []
        for title, items in groups.items():
            if items:
                lines += [title, *(f"  {item}" for item in items)]
        # A line break in a name would end the comment in the YAML file.
        return [line if line.isprintable() else ascii(line) for line in lines]

    def to_yaml(self) -> str:
        """Returns a file for ``kubectl apply``, which starts with the remarks as comments."""
        documents = yaml.dump_all(self.objects, Dumper=_Dumper, sort_keys=False, width=2**30)
        return "".join(f"# {line}\n" for line in self.remarks()) + documents


def translate(loaded: LoadedStack) -> KubernetesManifests:
    """Translates a stack as the loader returns it."""
    out = Translation(copy.deepcopy(loaded.spec))
    stack = out.stack
    services = {item.annotations.name: item for item in stack.services}
    # Services whose names are already valid choose first, so that they keep them.
    for name in sorted(services, key=lambda name: dns_label(out.key(name)) != out.key(name)):
        out.name("service", name)
    _note_names(out, services)
    add_config_maps(out)
    dependencies = [item for spec in stack.services for item in spec.depends_on]
    awaited = {item.service for item in dependencies if item.condition == DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY}
    claims = Counter[str]()
    for name, members in _pods(out, services).items():
        claims.update(add_workload(out, members, is_awaited=name in awaited))
    for claim, count in claims.items():
        if count > 1:
            out.note(claim, "only one node can mount the claim: keep its services on that node", "volumes")
    out.notes += [f"build: push {build.image} to a registry, and use that name" for build in loaded.builds]
    _note_the_rest(out)
    return KubernetesManifests(
        tuple(out.objects.values()), tuple(sorted(set(out.notes))), tuple(dict.fromkeys(out.steps))
    )


def _pods(out: Translation, services: dict[str, ServiceSpec]) -> dict[str, list[ServiceSpec]]:
    """Returns the members of each pod, by the name of its main service. Each sidecar comes after its target."""
    pods: dict[str, list[ServiceSpec]] = {}
    for name, spec in sorted(services.items(), key=lambda item: len(target_chain(item[1], services))):
        targets = target_chain(spec, services)
        pods.setdefault(targets[-1] if targets else name, []).append(spec)
        if targets:
            out.note(name, f"it keeps running, and keeps its network, while {out.key(targets[0])} is down")
    return pods


def _note_names(out: Translation, services: dict[str, ServiceSpec]) -> None:
    """Notes the uses of full names such as ``shop_db`` and ``tasks.db``, and networks that keep services apart."""
    stack = out.stack
    texts = [text for spec in stack.services for text in (*spec.task.container.env, *spec.task.container.args)]
    texts += [config.data.decode(errors="replace") for config in stack.configs]
    words = set(re.findall(r"[\w.-]+", " ".join(texts)))
    for name in services:
        for word in sorted(words & {name, f"tasks.{name}", f"tasks.{out.key(name)}"}):
            out.note(name, f"the name {word} does not reach it: use {out.name('service', name)}")
    networks = {take(item, "target") for spec in stack.services for item in spec.task.networks}
    if len(networks) > 1:
        out.notes.append("networks: every pod can reach every other: separate them with NetworkPolicies")
    for name in take(stack, "external_networks"):
        out.note(name, "services of other stacks are in other namespaces: call them NAME.NAMESPACE", "networks")


def _note_the_rest(out: Translation) -> None:
    stack = out.stack
    for secret in stack.secrets:
        take(secret, "data")
    for volume in stack.volumes:
        take(volume, "driver_options")  # noted where it is mounted
    if any(spec.task.container.secret_env for spec in stack.services):
        out.notes.append("secrets: a variable keeps the line end of its secret: create the secret without one")
    for section in ("external_secrets", "external_configs"):
        take(stack, section)  # The steps create those that are used.
    for section in ("services", "networks", "volumes", "secrets", "configs"):
        for item in take(stack, section):
            name = take(item.annotations, "name")
            item.annotations.labels.pop(NAMESPACE_LABEL, None)
            item.annotations.labels.pop(IMAGE_LABEL, None)
            if getattr(item, "driver", "") in ("overlay", "bridge", "local"):
                take(item, "driver")
            keys = dict.fromkeys("depends_on" if key.startswith("depends_on") else key for key in untranslated(item))
            if keys:
                out.note(name, f"left out: {', '.join(keys)}", section)
    out.notes += [f"left out: {key}" for key in untranslated(stack)]
