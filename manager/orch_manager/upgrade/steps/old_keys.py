"""From schema 3 (0.3.0) to 4: gives the old keys in stored labels their new names.

The result equals what the corrected stack file gives, so deploying that file replaces no task.
"""

import re
from collections.abc import Iterator, MutableMapping
from typing import Final

from orch_manager.store.tables import State, StoreReader
from orch_manager.upgrade.steps.shared import service_specs
from orch_proto.objects_pb2 import Service, Stack, Task
from orch_proto.specs_pb2 import ServiceSpec, StackSource

_OLD_LABEL, _NEW_LABEL = "orch.docker_api_prefix", "orch.docker_api_team"
#: The new name of each old key, by the setting that it belongs to.
_KEYS: Final = {
    "routes": {"allow": "allow_ips", "passwords": "basic_auth", "login": "forward_auth", "public": "public_paths"},
    "autoscale": {"calm_period": "scale_down_delay"},
}
#: A word of a label's value. It ends at a comma or a space, except between double quotes.
_WORD: Final = re.compile(r'(?:"[^"]*"|[^\s,"])+')


def rename_keys(state: State) -> None:
    """Renames the old keys in all labels, and makes the stored files that have one read-only until the next deploy."""
    owners: list[Service | Stack] = [*state.all(Service), *state.all(Stack)]
    for spec in [spec for item in owners for spec in service_specs(item)]:
        _rename_labels(spec.annotations.labels)
        _rename_team_label(spec.task.container.labels)
    for task in state.all(Task):
        _rename_labels(task.service_labels)
        _rename_team_label(task.spec.container.labels)
    for stack in state.all(Stack):
        for release in (stack.current, *stack.history):
            if any(_keys_in_files(release.source, list(release.spec.services))):
                release.source.is_complete = False


def stacks_with_old_keys(reader: StoreReader) -> dict[str, list[str]]:
    """Returns the sorted old keys and labels of each stack that has any, and of each such service without a stack."""
    found: dict[str, set[str]] = {}
    for stack in reader.all(Stack):
        found[stack.annotations.name] = set(_keys_in_files(stack.current.source, list(stack.current.spec.services)))
    for service in reader.all(Service):
        owner = reader.get(Stack, service.stack_id) or service.spec
        keys = found.setdefault(owner.annotations.name, set())
        keys.update(_rename_labels(dict(service.spec.annotations.labels)))
        keys.update(_rename_team_label(dict(service.spec.task.container.labels)))
    return {name: sorted(keys) for name, keys in sorted(found.items()) if keys}


def _rename_team_label(labels: MutableMapping[str, str]) -> list[str]:
    if _OLD_LABEL not in labels:
        return []
    labels[_NEW_LABEL] = labels[_OLD_LABEL]  # If both are there, the old one was in force.
    del labels[_OLD_LABEL]
    return [_OLD_LABEL]


def _rename_labels(labels: MutableMapping[str, str]) -> list[str]:
    """Renames the old label and the old keys in a service's labels, and returns their old names."""
    renamed = _rename_team_label(labels)
    for setting, names in _KEYS.items():
        label = f"orch.{setting}"
        for word in reversed(list(_WORD.finditer(labels.get(label, "")))):
            key, equals, _ = word[0].partition("=")
            if equals and (old := key.strip('"')) in names:
                text = labels[label]
                labels[label] = text[: word.start()] + text[word.start() :].replace(old, names[old], 1)
                renamed.append(old)
    return renamed


def _keys_in_files(source: StackSource, specs: list[ServiceSpec]) -> Iterator[str]:
    """Yields the old keys that a release's files use, without parsing them.

    Words such as ``public`` and ``login`` also name networks and services, so they count only if the release has the
    setting that they stood for.
    """
    texts = [file.text for file in (*source.compose_files, *source.other_files)]
    texts += [*source.stored_variables.values(), *source.local_variables.values()]
    rules = [route.access_rules for spec in specs for route in spec.endpoint.routes]
    keys = [old for old, new in _KEYS["routes"].items() if any(getattr(each, new) for each in rules)]
    for key in (*keys, "calm_period", "docker_api_prefix", _OLD_LABEL):
        pattern = re.compile(rf"""^[^#\n]*?(?<![\w./-]){re.escape(key)}["']?\s*[:=]""", re.MULTILINE)
        if any(key in text and pattern.search(text) for text in texts):
            yield key
