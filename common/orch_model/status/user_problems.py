"""Finds the users whose client certificates are about to expire, or have expired."""

from collections.abc import Iterator
from shlex import join, quote

from orch_model.access.teams import stated_name
from orch_model.status.problem import ClusterProblem, Severity, expiry
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.objects_pb2 import User, UserCertificate
from orch_support.units import format_duration_ms


def last_certificate(user: User) -> UserCertificate:
    """Returns the user's certificate that expires last."""
    return max(user.certificates, key=lambda each: each.not_after_unix_ms, default=UserCertificate())


def warning_start_unix_ms(user: User) -> int:
    """Returns the time from which a user's upcoming certificate expiry is reported as a problem.

    It remains a problem until an admin renews or removes the user.
    """
    margin_ms = min(int(_lifetime_ms(user) * defaults.USER_WARNING_SHARE), defaults.USER_WARNING_MAX_MS)
    return last_certificate(user).not_after_unix_ms - margin_ms


def _lifetime_ms(user: User) -> int:
    return last_certificate(user).lifetime_ms or defaults.USER_CERTIFICATE_LIFETIME_MS


def user_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a problem for each user whose certificate the manager has listed as expiring or expired."""
    for user in snapshot.info.expiring_users:
        # Repeat the user's role or team. With a different one, the command would revoke the certificate that still
        # works.
        access = ("--team", stated_name(user.team)) if user.team else ("--role", user.role)
        lifetime = format_duration_ms(_lifetime_ms(user))
        expiry_ms = last_certificate(user).not_after_unix_ms
        # The name is unique, because the command does not overwrite an earlier file.
        file = f"{user.name}-{expiry_ms // 1000}.orch-context"
        # A user ceases to exist when the last certificate expires.
        verb = "renew" if expiry_ms > snapshot.now_unix_ms else "create"
        yield ClusterProblem(
            f"user/{user.name}",
            Severity.WARNING,
            "cluster",
            f"user {user.name}",
            f"has a certificate that {expiry(expiry_ms - snapshot.now_unix_ms)}",
            "users' certificates are not renewed automatically",
            "An admin issues a new one. The user then runs `orch context import --replace NAME FILE`, or replaces the "
            f"secret in CI. If the user needs no access any more, run `orch user rm {quote(user.name)}`.",
            join(("orch", "user", verb, user.name, *access, "--lifetime", lifetime, "-o", file)),
            since_unix_ms=warning_start_unix_ms(user),
        )
