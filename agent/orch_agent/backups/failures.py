"""Turns restic's error output into the errors of `BackupCall`. restic 0.14 has one exit status for all of them."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from orch_agent.errors import RelayFailed

_QUOTED_CHARACTERS_MAX: Final = 300
#: The names of a volume and its files are a user's choice, and must not decide what an error means.
_VOLUME_PATH: Final = re.compile(r"((?<!\S)/(restore|data)|(?<=error for ))/.*?(?=: |$)|(?<=/volumes/)[\w.-]+")


@dataclass(frozen=True, slots=True)
class Fault:
    """Something that makes restic fail."""

    code: str
    why: str
    advice: str
    #: Matches a line of restic's or ssh's error output, in any case.
    pattern: str = ""


class ResticFailed(RelayFailed):
    """Raised when restic fails. `detail` may come from the target, so it is shortened and made printable."""

    def __init__(self, fault: Fault, detail: str = "") -> None:
        quoted = "".join(filter(str.isprintable, detail.removeprefix("Fatal: ")))[-_QUOTED_CHARACTERS_MAX:]
        super().__init__(fault.code, f"{fault.why} ({quoted})" if quoted else fault.why, fault.advice)
        self.fault = fault


NO_PASSWORD: Final = Fault("UNAUTHENTICATED", "the recovery key is empty", "give it with --key-file", "empty password")
WRONG_KEY: Final = Fault(
    "UNAUTHENTICATED",
    "the recovery key does not open the backups at the target",
    "use the key that orch backup target set printed when these backups began",
    "wrong password or no key found",
)
LOCKED: Final = Fault(
    "FAILED_PRECONDITION",
    "another restic is using the repository",
    "try again when it has ended; the lock of one that was killed expires within 30 minutes",
    "repository is already locked",
)
NODE_FULL: Final = Fault(
    "RESOURCE_EXHAUSTED",
    "the node has run out of space",
    "free some space there (orch system df), or choose another node",
    r" (FILE|/tmp/(cache|restic-)\S*): (no space left|disk quota)",
)
FULL: Final = Fault(
    "OUT_OF_RANGE",
    "the backup target is full",
    "give it more space, then run: orch backup run",
    "no space left|quota ?exceeded|exceed.* quota|insufficient storage|storage ?full|minimum free d|cap exceeded",
)
#: SFTP has no status for a full disk, and restic 0.14 does not ask for the free space.
SFTP_FULL: Final = Fault(
    FULL.code, "a write has failed, probably because the backup target is full", FULL.advice, r"save\(.*ssh_fx_failure"
)
UNKNOWN_HOST_KEY: Final = Fault(
    "PERMISSION_DENIED",
    "the SFTP server's key is not among the known hosts",
    "check the key that ssh-keyscan prints for it, and give that with --known-hosts",
    "host key verification failed|host key is known|host identification has changed",
)
UNTRUSTED: Final = Fault(
    "PERMISSION_DENIED",
    "the backup target's certificate is not trusted",
    "check the host name in the URL, and give the certificate of a private CA with --ca-file",
    "x509: ",
)
DENIED: Final = Fault(
    "PERMISSION_DENIED",
    "the backup target denies access",
    "give it credentials that may read, write and delete there (--env-file, or --ssh-key without a passphrase)",
    "access ?denied|permission denied| forbidden| unauthorized|access key| signature|token.* expired"
    "|no credentials found|authorization header|/target.*read-only file system",
)
UNREACHABLE: Final = Fault(
    "DEADLINE_EXCEEDED",
    "the backup target is unreachable",
    "check its URL, and that the server is running and every node can connect to it",
    "dial tcp|connection (refused|reset|closed|lost)|timed out|i/o timeout|handshake timeout|no route to host"
    "|network is unreachable|could not resolve|broken pipe|ssh command exited|unable to start the sftp session"
    "|service unavailable|bad gateway|gateway time|http response to https",
)
NO_REPOSITORY: Final = Fault(
    "NOT_FOUND",
    "the target has no such backups",
    "check its URL and, for a directory, that it is mounted",
    "(unable to open config file|unable to open repo).*(not exist|no such file)|repository does not exist",
)
NO_BACKUP: Final = Fault(
    "NOT_FOUND", "the backup no longer exists", "choose another: orch backup ls", "no matching id found"
)
DAMAGED: Final = Fault(
    "DATA_LOSS",
    "the repository is damaged",
    "for a volume's data, try an earlier backup (orch volume restore --at); for sound new backups, move the "
    "repository's directory at the target aside and run: orch backup run && orch backup check",
    "ciphertext|invalid data returned|contains errors|does not match|not found in (index|repo)|is damaged|zero size"
    r"|already contains (keys|snapshots)|too (short|small)|load\(<(data|index)/.*(not exist|no such file)"
    "|(readfull|streampack).*(not exist|no such file|eof)|invalid character|end of json",
)
OTHER: Final = Fault("FAILED_PRECONDITION", "restic has failed", "check the target and its free space, and try again")
#: Causes come before their effects: to restic, data that it cannot fetch is damaged.
_FAULTS: Final = (
    NO_PASSWORD, LOCKED, NODE_FULL, FULL, SFTP_FULL, UNKNOWN_HOST_KEY, UNTRUSTED, DENIED, UNREACHABLE, WRONG_KEY,
    NO_REPOSITORY, NO_BACKUP, DAMAGED,
)  # fmt: skip
#: restic's own words would add nothing to these.
_SELF_EXPLANATORY: Final = (NO_PASSWORD, WRONG_KEY, NO_REPOSITORY, NO_BACKUP, UNKNOWN_HOST_KEY)
_RETRY: Final = re.compile(r" returned error, retrying after \S+(?=: )")


def is_retry(line: str) -> bool:
    """Returns whether a line says that a request to the target has failed, and will be repeated."""
    return bool(_RETRY.search(line))


def explain(lines: Sequence[str]) -> ResticFailed:
    """Returns the error for restic's error output, which has at least one line."""
    plain = [_RETRY.sub("", line) for line in lines]
    for fault in _FAULTS:
        for line in plain:
            if re.search(fault.pattern, _VOLUME_PATH.sub("FILE", line), re.IGNORECASE):
                return ResticFailed(fault, "" if fault in _SELF_EXPLANATORY else line)
    return ResticFailed(OTHER, plain[0])
