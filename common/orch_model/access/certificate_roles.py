"""The names with which a certificate states its holder's role and team.

They are kept apart from the certificate code, so that the gateway can use them without loading the cryptography
library.
"""

from enum import StrEnum
from typing import Final

#: The prefix of the URI subject alternative name that holds a user's team. It says "stack-prefix" because certificates
#: that have already been issued use this spelling.
TEAM_URI: Final = "orch://stack-prefix/"


class CertificateRole(StrEnum):
    """The role that a certificate grants, stored in the subject's OU."""

    MANAGER = "orch-manager"
    WORKER = "orch-worker"
    USER_ADMIN = "orch-user-admin"
    USER_DEPLOY = "orch-user-deploy"
    USER_READ = "orch-user-read"

    @property
    def is_node(self) -> bool:
        """Whether this is a node role rather than a user role."""
        return self in (CertificateRole.MANAGER, CertificateRole.WORKER)
