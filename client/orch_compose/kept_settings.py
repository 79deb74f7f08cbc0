"""Makes an edited stack keep what runs now, wherever the stack file cannot provide it or the edit has not changed it.

The leader does the rest: it leaves the unaffected services alone, and keeps the images' digests and the content of the
secrets and configs. See decision 125.
"""

import os
from collections.abc import Iterator
from typing import Final

from orch_compose.loaded_stack import LoadedStack, RelativeMount
from orch_compose.syntax.report import Problem, Report
from orch_model.ingress.route_secrets import route_secrets
from orch_model.labels import DIRECTORY_LABEL, IMAGE_LABEL
from orch_model.services.effects import copy_field, field_value
from orch_model.services.secret_variables import secret_references
from orch_model.services.update_defaults import as_written
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_proto.types_pb2 import MOUNT_TYPE_IMAGE

#: The settings that scaling, a build or ``--monitor`` may have changed, so that the file does not have them.
_KEPT_FIELDS: Final = ("mode", "task.container.pull_policy", "update.monitor_ms", "rollback.monitor_ms")
_USE_THE_COMMAND: Final = "run orch deploy in the project's directory"


def unaffected_services(before: StackSpec, after: StackSpec) -> list[str]:
    """Returns the names of the services that an edit changes neither directly, nor through a secret or config."""
    changed = {each.annotations.name for each in after.secrets if each not in before.secrets}
    changed |= {each.annotations.name for each in after.configs if each not in before.configs}
    old_services = {service.annotations.name: service for service in before.services}
    names = []
    for service in after.services:
        container = service.task.container
        used = {use.secret_name for use in secret_references(container)}
        used |= {use.name for use in route_secrets(service.endpoint.routes)}
        used |= {use.config_name for use in container.configs}
        if service == old_services.get(service.annotations.name) and used.isdisjoint(changed):
            names.append(service.annotations.name)
    return names


def keep_running_settings(before: LoadedStack, after: LoadedStack, running: StackSpec) -> list[Problem]:
    """Edits the spec of `after` in place, and returns warnings.

    Args:
        before: the stack as its stored source describes it.
        after: the stack after the edit.
        running: what runs now.

    Raises:
        ComposeError: the edit needs a file or directory that was never deployed.
    """
    report = Report()
    old_services = {service.annotations.name: service for service in before.spec.services}
    running_services = {service.annotations.name: as_written(service) for service in running.services}
    for service in after.spec.services:
        name = service.annotations.name
        if name in old_services and name in running_services:
            report.warnings += _keep_image(old_services[name], service, running_services[name])
            _keep_fields(old_services[name], service, running_services[name])
            for secret in _keep_access_rules(old_services[name], service, running_services[name]):
                _declare_secret(after.spec, running, secret)
    # A deploy replaces the mounts in this order, and the order of a container's secrets is part of its spec.
    for mount in sorted(after.relative_mounts, key=lambda each: each.target):
        if not _keep_mount(before, after, running, mount):
            what = f"cannot mount {mount.target}"
            report.error(mount.mark, "", what, "its source was not deployed with the stack", _USE_THE_COMMAND)
    _keep_volumes(before, after, running)
    _check_kept_content(before, after, report)
    _check_home_mounts(before, after, report)
    report.raise_if_problems()
    return report.warnings


def _keep_image(old: ServiceSpec, new: ServiceSpec, running: ServiceSpec) -> Iterator[Problem]:
    written, image = new.task.container.image, running.task.container.image
    if old.task.container.image == written != image:
        new.task.container.image = image
        new.annotations.labels[IMAGE_LABEL] = running.annotations.labels.get(IMAGE_LABEL, image)
        yield Problem(None, new.annotations.name, f"it keeps the image {image}", f"the stack file has {written}")


def _keep_fields(old: ServiceSpec, new: ServiceSpec, running: ServiceSpec) -> None:
    for path in _KEPT_FIELDS:
        if field_value(old, path) == field_value(new, path) != field_value(running, path):
            copy_field(running, new, path)


def _keep_access_rules(old: ServiceSpec, new: ServiceSpec, running: ServiceSpec) -> Iterator[str]:
    """Keeps the access rules in force, unless the edit changes them. Yields the names of the secrets that they use.

    A rollback keeps the latest access rules, so the source of the release that serves may lack them.
    """
    written = {(route.host, route.path): route.access_rules for route in old.endpoint.routes}
    in_force = {(route.host, route.path): route for route in running.endpoint.routes if route.HasField("access_rules")}
    for route in new.endpoint.routes:
        key = route.host, route.path
        if key in in_force and written.get(key) == route.access_rules:
            route.access_rules.CopyFrom(in_force[key].access_rules)
            route.access_rules.ClearField("basic_auth_id")
            if route.access_rules.basic_auth:
                yield route.access_rules.basic_auth


def _declare_secret(spec: StackSpec, running: StackSpec, name: str) -> None:
    """Adds a secret that a running service uses to a stack, unless the stack declares it."""
    if name in spec.external_secrets or any(secret.annotations.name == name for secret in spec.secrets):
        return
    own = [secret for secret in running.secrets if secret.annotations.name == name]
    if own:
        spec.secrets.extend(own)
        spec.kept_secrets.append(name)
    else:
        spec.external_secrets.append(name)


def _keep_mount(before: LoadedStack, after: LoadedStack, running: StackSpec, mount: RelativeMount) -> bool:
    """Replaces a relative mount with the secret, image or volume that the last deploy made of its path.

    Returns False if no running service has that path.
    """
    containers = {service.annotations.name: service.task.container for service in running.services}
    container = next(each for each in after.spec.services if each.annotations.name == mount.service).task.container
    bind = next(each for each in container.mounts if each.target == mount.target)
    deployed = [each for each in before.relative_mounts if each.path == mount.path and each.service in containers]
    # The service's own mount comes first, because services may run different versions of a shipped file.
    for earlier in sorted(deployed, key=lambda each: (each.service, each.target) != (mount.service, mount.target)):
        for secret in containers[earlier.service].secrets:
            if secret.file.path == earlier.target:
                container.mounts.remove(bind)
                container.secrets.add(secret_name=secret.secret_name, file=secret.file).file.path = mount.target
                _declare_secret(after.spec, running, secret.secret_name)
                return True
        for replacement in containers[earlier.service].mounts:
            if replacement.target == earlier.target:
                bind.CopyFrom(replacement)
                bind.target = mount.target
                bind.read_only = mount.read_only or bind.type == MOUNT_TYPE_IMAGE
                return True
    return False


def _keep_volumes(before: LoadedStack, after: LoadedStack, running: StackSpec) -> None:
    """Declares the volumes of writable directories, and keeps the settings of the volumes that the edit leaves alone.

    A rollback keeps a volume's backups and standby, so the source of the release that serves may lack them.
    """
    old = {volume.annotations.name: volume for volume in before.spec.volumes}
    mounts = (mount for service in after.spec.services for mount in service.task.container.mounts)
    for name in sorted({mount.source for mount in mounts if DIRECTORY_LABEL in mount.volume.labels}):
        key = name.removeprefix(f"{after.spec.name}_")
        old[name] = before.directory_volume(key)
        if after.directory_volume(key) not in after.spec.volumes:
            after.spec.volumes.append(after.directory_volume(key))
    stored = {volume.annotations.name: volume for volume in running.volumes}
    for volume in after.spec.volumes:
        name = volume.annotations.name
        if name in stored and old.get(name) == volume:
            volume.CopyFrom(stored[name])


def _check_kept_content(before: LoadedStack, after: LoadedStack, report: Report) -> None:
    """Refuses a secret or config whose content would have to come from a file or variable that was never deployed."""
    kept = {*after.spec.kept_secrets, *after.spec.kept_configs}
    # A secret that only builds have used has an origin too, but its content never left the client.
    deployed = {secret.annotations.name for secret in before.spec.secrets} | {*before.spec.kept_configs}
    for name, origin in after.content_origins.items():
        earlier = before.content_origins.get(name) if name in deployed else None
        if name in kept and (earlier is None or earlier.location != origin.location):
            advice = f"use `environment:` with a stored variable, or {_USE_THE_COMMAND}"
            why = f"{origin.location} was not deployed with the stack"
            report.error(origin.mark, origin.path, f"{name} has no content", why, advice)


def _check_home_mounts(before: LoadedStack, after: LoadedStack, report: Report) -> None:
    """Refuses a new mount below ``~`` if the source has no HOME. The loader has made it a directory named ``~``."""
    unexpanded = os.path.join(os.path.normpath(after.directory), "~")
    deployed = {mount.source for service in before.spec.services for mount in service.task.container.mounts}
    for service in after.spec.services:
        for mount in service.task.container.mounts:
            if mount.source.startswith(unexpanded) and mount.source not in deployed:
                why, advice = "the home directory is not known here", "write the absolute path on the node"
                report.error(None, service.annotations.name, f"cannot mount {mount.target}", why, advice)
