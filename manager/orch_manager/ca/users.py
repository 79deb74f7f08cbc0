"""The list of users in the Cluster object. A user certificate is valid only while it is on that list."""

from __future__ import annotations

from collections.abc import Callable

from orch_model.access.teams import stated_name
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, User, UserCertificate
from orch_rpc.callers import USER_ROLES
from orch_rpc.certificates import CertificateInfo
from orch_rpc.errors import NotFound, ResourceExhausted


def add_certificate(cluster: Cluster, issued: CertificateInfo, issued_by: str) -> list[str]:
    """Lists a new certificate, and returns warnings. A user has one role and team, so a change revokes the others.

    Raises:
        ResourceExhausted: the list is full.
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
        warnings.append(f"user {name} already exists; the earlier certificates stay valid until they expire")
    if sum(len(each.certificates) for each in cluster.users) >= defaults.USER_CERTIFICATES:
        raise ResourceExhausted(
            f"cannot issue a certificate for user {name}",
            f"the cluster has {defaults.USER_CERTIFICATES} valid user certificates, which is the limit",
            "find unused ones with orch cluster user ls, and revoke them with orch cluster user rm",
        )
    user.role, user.team, user.added_by = role, team, issued_by
    user.certificates.add(
        serial=issued.serial, issuer_key_id=issued.issuer_key_id, not_after_unix_ms=issued.not_after_unix_ms
    )
    return warnings


def remove_user(cluster: Cluster, name: str) -> User:
    """Removes a user with all its certificates, and returns it.

    Raises:
        NotFound: there is no such user.
    """
    for index, user in enumerate(cluster.users):
        if user.name == name:
            return cluster.users.pop(index)
    raise NotFound(f"cannot remove user {name}", "there is no such user", "see orch cluster user ls")


def retain_certificates(cluster: Cluster, is_retained: Callable[[UserCertificate], bool]) -> None:
    """Drops all other certificates, and the users who then have none."""
    for index, user in reversed(list(enumerate(cluster.users))):
        retained = list(filter(is_retained, user.certificates))
        del user.certificates[:]
        user.certificates.extend(retained)
        if not retained:
            del cluster.users[index]
