"""Decides which current secrets and certificates survive a stack's rollback.

It also warns about the secrets that the rollback reverts to older content.
"""

from collections.abc import Iterator

from orch_manager.releases.kept_access_rules import keep_access_rules
from orch_manager.stacks.snapshots import amend, list_externals
from orch_manager.store.tables import StoreReader
from orch_model.ingress.route_secrets import route_secrets
from orch_model.labels import is_shipped_file
from orch_model.services.secret_variables import secret_references
from orch_proto.objects_pb2 import Secret, Service, Stack, StackRelease
from orch_proto.types_pb2 import AccessRules, SecretReference, SecretVariable

type _Use = SecretReference | SecretVariable


def as_restored(reader: StoreReader, stack_id: str, stored: StackRelease, *, keep_secrets: bool) -> StackRelease:
    """Returns a copy of a stored release, adjusted to be the target of a rollback.

    The copy has the stack's current certificates and access rules instead of the old ones. With `keep_secrets`, it also
    refers to the current secrets.
    """
    release = StackRelease()
    release.CopyFrom(stored)
    kept = {
        name for name, secret_id in release.secret_ids.items() if keep_secrets and not _is_shipped(reader, secret_id)
    }
    certified = {
        route.host: route
        # Services that are pending removal sort first, so the certificate of their replacement wins.
        for service in sorted(
            reader.find(Service, stack_id=stack_id), key=lambda service: not service.is_pending_removal
        )
        for route in service.spec.endpoint.routes
        if route.certificate_id and not service.pending_delete
    }
    specs = release.spec.services
    if keep_secrets:
        for named in route_secrets(route for spec in specs for route in spec.endpoint.routes):
            named.refer_to(named.name, _named(reader, named.name).id)
    stack = reader.get(Stack, stack_id) or Stack()
    for route in keep_access_rules(reader, stack, specs):
        _declare_secret(stack, release, route.access_rules)
        kept.add(route.access_rules.basic_auth)
    for route in (route for spec in specs for route in spec.endpoint.routes):
        if route.certificate_id and (present := certified.get(route.host)):
            route.certificate, route.certificate_id = present.certificate, present.certificate_id
            kept.add(route.certificate)
    if keep_secrets:
        for use, now in _uses(reader, stack_id, release):
            use.secret_name, use.secret_id = now.secret_name, now.secret_id
            kept.add(use.secret_name)
    for name in kept:
        secret = _named(reader, name)
        if secret.stack_id != stack_id:
            continue
        if name in release.secret_ids:
            release.secret_ids[name] = secret.id
        else:
            amend(reader, release, secret, is_removed=False)
    list_externals(release.spec)
    _keep_variables(reader, stack, release, _used_secret_ids(stored) - _used_secret_ids(release))
    return release


def _used_secret_ids(release: StackRelease) -> set[str]:
    services = release.spec.services
    in_containers = {use.secret_id for spec in services for use in secret_references(spec.task.container)}
    return in_containers | {use.id for spec in services for use in route_secrets(spec.endpoint.routes)}


def _keep_variables(reader: StoreReader, stack: Stack, release: StackRelease, superseded_ids: set[str]) -> None:
    """Leaves a stored variable as it is now if its restored value is the content of a secret that does not return.

    Otherwise the next deploy would create that secret again. The leader does not parse the stack file, so it recognises
    such a variable by its value.
    """
    secrets = (reader.get(Secret, secret_id) for secret_id in superseded_ids)
    contents = {secret.spec.data for secret in secrets if secret}
    restored, current = release.source.stored_variables, stack.current.source.stored_variables
    for name in [name for name, value in restored.items() if value.encode() in contents]:
        if name in current:
            restored[name] = current[name]
        else:
            del restored[name]


def _declare_secret(stack: Stack, release: StackRelease, rules: AccessRules) -> None:
    """Adds the basic-auth secret of some access rules to a release, as the stack once declared that secret.

    The declaration is taken from the stack's releases, because the stored secret may have been pruned since.
    """
    name = rules.basic_auth
    for source in (stack.current, *stack.history):
        if source.secret_ids.get(name) == rules.basic_auth_id:
            if name not in release.secret_ids:
                release.spec.secrets.extend(each for each in source.spec.secrets if each.annotations.name == name)
                release.spec.secrets.sort(key=lambda each: each.annotations.name)
            release.secret_ids[name] = rules.basic_auth_id
            return


def kept_variable_warnings(earlier: StackRelease, restored: StackRelease) -> list[str]:
    """Returns a warning for each stored variable that `as_restored` has not returned to its earlier value."""
    old, new = earlier.source.stored_variables, restored.source.stored_variables
    advice = "if the file also uses it elsewhere, deploy again to update those places"
    names = sorted(name for name in old if new.get(name) != old[name])
    return [f"variable {name} is not rolled back, because it fills a secret that is kept ({advice})" for name in names]


def older_secret_warnings(reader: StoreReader, stack_id: str, release: StackRelease) -> list[str]:
    """Returns a warning for each secret that a rollback to `release` would revert to older content."""
    swaps = [(name, secret_id, _named(reader, name).id) for name, secret_id in release.secret_ids.items()]
    swaps += [(use.secret_name, use.secret_id, now.secret_id) for use, now in _uses(reader, stack_id, release)]
    names = set()
    for name, restored_id, present_id in swaps:
        restored = reader.get(Secret, restored_id)
        present = reader.get(Secret, present_id)
        if not restored or not present or is_shipped_file(restored):
            continue
        if restored.meta.created_at_unix_ms < present.meta.created_at_unix_ms:
            names.add(name)
    advice = "--keep-secrets prevents that; afterwards, deploy the newer content again"
    return [f"the older content of secret {name} returns ({advice})" for name in sorted(names)]


def _uses(reader: StoreReader, stack_id: str, release: StackRelease) -> Iterator[tuple[_Use, _Use]]:
    """Yields each secret reference in a release, paired with the service's current reference in the same place.

    A place is a file's path or an environment variable. Pairing by place finds a secret that was rotated under a new
    name. If the service has nothing in that place now, the current secret with the old name is used.
    """
    present = {
        (service.spec.annotations.name, _place(use)): use
        for service in reader.find(Service, stack_id=stack_id)
        for use in secret_references(service.spec.task.container)
        if not service.pending_delete
    }
    for spec in release.spec.services:
        for use in secret_references(spec.task.container):
            if _is_shipped(reader, use.secret_id):
                continue
            by_name = SecretReference(secret_name=use.secret_name, secret_id=_named(reader, use.secret_name).id)
            yield use, present.get((spec.annotations.name, _place(use)), by_name)


def _is_shipped(reader: StoreReader, secret_id: str) -> bool:
    """Returns whether a secret is a shipped file, which is part of its release and so returns with every rollback."""
    return is_shipped_file(reader.get(Secret, secret_id) or Secret())


def _place(use: _Use) -> str:
    if isinstance(use, SecretVariable):
        return f"${use.variable}"
    return use.file.path or use.secret_name


def _named(reader: StoreReader, name: str) -> Secret:
    return next(iter(reader.find(Secret, name=name)), Secret())
