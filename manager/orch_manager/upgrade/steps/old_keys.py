"""From schema 3 (0.3.0) to 4: gives the old keys in stored labels their new names.

The result equals what the corrected stack file gives, so deploying that file replaces no task.
"""

import re
from collections.abc import Iterator, MutableMapping
from typing import Final

from orch_manager.store.tables import State, StoreReader
from orch_manager.upgrade.steps.shared import service_specs
from orch_proto.objects_pb2 import Service, Stack, StackRelease, Task

_OLD_LABEL, _NEW_LABEL = "orch.docker_api_prefix", "orch.docker_api_team"
#: The new name of each old key, by the setting that it belongs to.
_KEYS: Final = {
    "routes": {"allow": "allow_ips", "passwords": "basic_auth", "login": "forward_auth", "public": "public_paths"},
    "autoscale": {"calm_period": "scale_down_delay"},
}
#: A word of a label's value. It ends at a comma or a space, except between double quotes.
_WORD: Final = re.compile(r'(?:"[^"]*"|[^\s,"])+')
#: A line that mentions routes, and the lines that YAML nests below it.
_ROUTES: Final = re.compile(r"^( *+)[^#\n]*\broutes\b.*(?:\n\1[ -].*|\n\r?$)*", re.MULTILINE)


def rename_keys(state: State) -> None:
    """Renames the old keys in all labels, and makes the stored files that have one read-only until the next deploy."""
    for release in [release for stack in state.all(Stack) for release in (stack.current, *stack.history)]:
        _rename_in_variables(release)
        if any(_keys_in_files(release)):
            release.source.is_complete = False
    owners: list[Service | Stack] = [*state.all(Service), *state.all(Stack)]
    for spec in [spec for item in owners for spec in service_specs(item)]:
        _rename_labels(spec.annotations.labels)
        _rename_team_label(spec.task.container.labels)
    for task in state.all(Task):
        _rename_labels(task.service_labels)
        _rename_team_label(task.spec.container.labels)


def stacks_with_old_keys(reader: StoreReader) -> dict[str, list[str]]:
    """Returns the sorted old keys and labels of each stack that has any, and of each such service without a stack."""
    found: dict[str, set[str]] = {}
    for stack in reader.all(Stack):
        found[stack.annotations.name] = set(_keys_in_files(stack.current))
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
    for setting in _KEYS:
        if (label := f"orch.{setting}") in labels:
            labels[label], keys = _with_new_keys(setting, labels[label])
            renamed += keys
    return renamed


def _with_new_keys(setting: str, text: str) -> tuple[str, list[str]]:
    """Returns the one-line form of a setting with its new keys, and the old keys that it had."""
    names, keys = _KEYS[setting], []
    for word in reversed(list(_WORD.finditer(text))):
        key, equals, _ = word[0].partition("=")
        if equals and (old := key.strip('"')) in names:
            text = text[: word.start()] + text[word.start() :].replace(old, names[old], 1)
            keys.append(old)
    return text, keys


def _rename_in_variables(release: StackRelease) -> None:
    """Renames the old keys in the variables that have supplied a label's value, or a part of it."""
    for setting in _KEYS:
        labels = [spec.annotations.labels.get(f"orch.{setting}", "") for spec in release.spec.services]
        for variables in (release.source.stored_variables, release.source.local_variables):
            for name, value in list(variables.items()):
                if any(value in label for label in labels):
                    variables[name], _ = _with_new_keys(setting, value)


def _keys_in_files(release: StackRelease) -> Iterator[str]:
    """Yields the old keys that a release's files use, without parsing them."""
    text = "\n".join(file.text for file in (*release.source.compose_files, *release.source.other_files))
    below_routes = "\n".join(found[0] for found in _ROUTES.finditer(text))
    rules = [route.access_rules for spec in release.spec.services for route in spec.endpoint.routes]
    for old, new in _KEYS["routes"].items():
        # These words also name networks and services. Outside of routes, as in a YAML anchor, a word counts only if the
        # release has its setting, and the new key cannot have supplied that.
        is_unexplained = any(getattr(each, new) for each in rules) and not _has_key(text, new)
        if _has_key(text if is_unexplained else below_routes, old):
            yield old
    yield from (key for key in ("calm_period", "docker_api_prefix", _OLD_LABEL) if _has_key(text, key))


def _has_key(text: str, key: str) -> bool:
    pattern = rf"""^[^#\n]*?(?<![\w./-]){re.escape(key)}["']?\s*[:=]"""
    return key in text and re.search(pattern, text, re.MULTILINE) is not None
