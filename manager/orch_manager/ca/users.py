"""Maintains the list of users and their certificates in the Cluster object.

A user certificate is valid only while it is on that list.
"""

from collections.abc import Callable

from orch_model.access.teams import stated_name
from orch_model.status.user_problems import last_certificate, warning_start_unix_ms
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, User, UserCertificate
from orch_rpc.callers import USER_ROLES
from orch_rpc.certificates import CertificateInfo
from orch_rpc.errors import NotFound, ResourceExhausted


def add_certificate(cluster: Cluster, issued: CertificateInfo, issued_by: str, lifetime_ms: int) -> list[str]:
    """Adds a newly issued user certificate to the Cluster object, and returns warnings.

    A user has only one role and one team, so a certificate with a different role or team revokes the user's earlier
    certificates.

    Raises:
        ResourceExhausted: the cluster has reached its limit of user certificates.
    """
    name, role, team = issued.subject.name, USER_ROLES[issued.subject.role], issued.subject.team
    user = next((each for each in cluster.users if each.name == name), None)
    warnings = []
    if user is None:
        user = cluster.users.add(name=name)
    elif (user.role, stated_name(user.team)) != (role, team):
        warnings.append(f"user {name} had another role or team; the earlier certificates are revoked")
        user.ClearField("certificates")
    else:
        warnings.append(f"the earlier certificates of user {name} stay valid until they expire")
    if sum(len(each.certificates) for each in cluster.users) >= defaults.USER_CERTIFICATES:
        raise ResourceExhausted(
            f"cannot issue a certificate for user {name}",
            f"the cluster has {defaults.USER_CERTIFICATES} valid user certificates, which is the limit",
            "find unused ones with orch user ls, and revoke them with orch user rm",
        )
    user.role, user.team, user.added_by = role, team, issued_by
    user.certificates.add(
        serial=issued.serial,
        issuer_key_id=issued.issuer_key_id,
        not_after_unix_ms=issued.not_after_unix_ms,
        lifetime_ms=lifetime_ms,
    )
    if expired := next((each for each in cluster.expired_users if each.name == name), None):
        cluster.expired_users.remove(expired)
    return warnings


def remove_user(cluster: Cluster, name: str) -> User:
    """Removes a user and all of the user's certificates from the Cluster object, and returns the removed user.

    Raises:
        NotFound: there is no such user.
    """
    for users in (cluster.users, cluster.expired_users):
        for index, user in enumerate(users):
            if user.name == name:
                return users.pop(index)
    raise NotFound(f"cannot remove user {name}", "there is no such user", "see orch user ls")


def retain_certificates(cluster: Cluster, is_retained: Callable[[UserCertificate], bool]) -> None:
    """Keeps only the user certificates for which `is_retained` is true, and removes users who are left with none."""
    for index, user in reversed(list(enumerate(cluster.users))):
        retained = list(filter(is_retained, user.certificates))
        del user.certificates[:]
        user.certificates.extend(retained)
        if not retained:
            del cluster.users[index]


def forget_expired(cluster: Cluster, now_ms: int) -> None:
    """Removes expired user certificates from the Cluster object.

    A user whose last certificate has expired moves to `expired_users`. The expiry is then still reported as a problem,
    instead of looking as if the problem had been resolved.
    """
    expired = (user for user in cluster.users if last_certificate(user).not_after_unix_ms <= now_ms)
    cluster.expired_users.extend(map(_brief, expired))
    del cluster.expired_users[: -defaults.USER_WARNINGS]
    retain_certificates(cluster, lambda each: each.not_after_unix_ms > now_ms)


def expiring_users(cluster: Cluster, now_ms: int, *, serial: str | None = None) -> list[User]:
    """Returns summaries of the users whose last certificate has expired or expires soon, up to a limit.

    If `serial` is given, only the user who has the certificate with that serial number is considered.
    """
    users = [*cluster.users, *reversed(cluster.expired_users)]
    if serial is not None:
        users = [user for user in cluster.users if any(each.serial == serial for each in user.certificates)]
    return [_brief(user) for user in users if now_ms >= warning_start_unix_ms(user)][: defaults.USER_WARNINGS]


def _brief(user: User) -> User:
    last = last_certificate(user)
    times = UserCertificate(not_after_unix_ms=last.not_after_unix_ms, lifetime_ms=last.lifetime_ms)
    return User(name=user.name, role=user.role, team=user.team, certificates=[times])
