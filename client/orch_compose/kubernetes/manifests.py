"""Translates a whole stack into Kubernetes objects, and writes them as YAML for ``kubectl apply``."""

import copy
import re
from collections import Counter
from dataclasses import dataclass
from typing import Any, override

import yaml

from orch_compose.kubernetes.storage import add_config_maps
from orch_compose.kubernetes.translation import Translation, dns_label, take, untranslated
from orch_compose.kubernetes.workloads import add_workload
from orch_compose.loader import LoadedStack
from orch_model.labels import IMAGE_LABEL, NAMESPACE_LABEL
from orch_model.services.pods import target_chain
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that writes no aliases, and quotes the strings that Kubernetes would read as another type."""

    @override
    def ignore_aliases(self, data: Any) -> bool:
        return True


# PyYAML follows YAML 1.1, and would leave a string such as 1e3 or 0X1F unquoted, which Go reads as a number.
_Dumper.add_implicit_resolver(
    "tag:yaml.org,2002:float", re.compile(r"[-+.\d][\da-fA-FoOxX_.+-]*$"), list("-+.0123456789")
)
# Quote the strings y and n, because Kubernetes's YAML parser reads them as booleans.
_Dumper.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile(r"[yYnN]$"), list("yYnN"))
_Dumper.add_representer(
    str, lambda dumper, text: dumper.represent_scalar("tag:yaml.org,2002:str", text, "|" if "\n" in text else None)
)


@dataclass(frozen=True)
class KubernetesManifests:
    """The result of translating a stack for Kubernetes: the objects, with notes and manual steps for the user.

    It never contains the values of secrets.
    """

    #: The Kubernetes objects, starting with the stack's Namespace.
    objects: tuple[dict[str, Any], ...]
    #: Messages about settings that could not be translated, or that behave differently on Kubernetes. Each message
    #: starts with the setting's place in the stack file.
    notes: tuple[str, ...]
    #: The kubectl commands that the user must run to create the Secrets and ConfigMaps that `objects` lacks.
    steps: tuple[str, ...]

    def remarks(self) -> list[str]:
        """Returns `notes` and `steps` as lines of text for the user, each group under a heading."""
        groups = {
            "Not expressed, or different on Kubernetes:": self.notes,
            "Create these in the namespace:": self.steps,
        }
        lines = []
        for title, items in groups.items():
            if items:
                lines += [title, *(f"  {item}" for item in items)]
        # Escape unprintable characters, because a line break in a name would end the comment in the YAML file.
        return [line if line.isprintable() else ascii(line) for line in lines]

    def to_yaml(self) -> str:
        """Returns the objects as a YAML file for ``kubectl apply``, with the notes and steps as comments at the top."""
        documents = yaml.dump_all(self.objects, Dumper=_Dumper, sort_keys=False, width=2**30)
        return "".join(f"# {line}\n" for line in self.remarks()) + documents


def translate(loaded: LoadedStack) -> KubernetesManifests:
    """Translates a loaded stack into Kubernetes objects, with notes on whatever could not be translated."""
    out = Translation(copy.deepcopy(loaded.spec))
    stack = out.stack
    services = {item.annotations.name: item for item in stack.services}
    # Assign Kubernetes names first to the services whose names are already valid, so that they keep their names if
    # another service's sanitised name collides.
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
    """Groups the services into pods, and returns the members of each pod by the name of its main service.

    In each list, a sidecar comes after its target, the service whose network namespace it joins. Each sidecar also gets
    a note that on Kubernetes it keeps running while its target is down.
    """
    pods: dict[str, list[ServiceSpec]] = {}
    for name, spec in sorted(services.items(), key=lambda item: len(target_chain(item[1], services))):
        targets = target_chain(spec, services)
        pods.setdefault(targets[-1] if targets else name, []).append(spec)
        if targets:
            out.note(name, f"it keeps running, and keeps its network, while {out.key(targets[0])} is down")
    return pods


def _note_names(out: Translation, services: dict[str, ServiceSpec]) -> None:
    """Adds notes about DNS names and network isolation that work differently on Kubernetes.

    Names such as ``shop_db`` and ``tasks.db`` do not resolve there, so each use in an environment variable, argument or
    config is noted. So are multiple networks, which no longer isolate services, and external networks.
    """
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
        take(volume, "driver_options")  # The options get a note where the volume is mounted.
    if any(spec.task.container.secret_env for spec in stack.services):
        out.notes.append("secrets: a variable keeps the line end of its secret: create the secret without one")
    for section in ("external_secrets", "external_configs"):
        # Each external secret or config that a service uses already has a kubectl command in `out.steps`.
        take(stack, section)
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
