"""Which backup targets are valid."""

import re
from typing import Final

from orch_proto.backups_pb2 import BackupTarget

#: Other variables could make restic run a program or read a file.
S3_VARIABLES: Final = (
    "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_DEFAULT_REGION", "AWS_REGION",
    "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY",
)  # fmt: skip
# Neither may start with a dash, which ssh would take for an option.
_USER: Final = r"\w[\w.-]*"
_HOST: Final = r"\w[\w.-]*"
_ADDRESS: Final = rf"({_HOST}|\[[0-9a-fA-F:]+\])(:\d{{1,5}})?"
_PATH: Final = r"[^\s?#%]"
_S3: Final = re.compile(rf"s3:(https?://)?{_ADDRESS}/\w{_PATH}*", re.ASCII)
_SFTP: Final = re.compile(rf"sftp:({_USER}@{_HOST}:|//{_USER}@{_ADDRESS}/)(?![~]|[^/]*@){_PATH}+", re.ASCII)


def is_directory(target: BackupTarget) -> bool:
    """Returns whether a target is a directory that the nodes have mounted."""
    return target.url.startswith("/")


def target_problem(target: BackupTarget) -> str:
    """Returns why a target is not valid, or an empty string. It does not quote the URL, which may hold a password."""
    url = target.url
    if not url.isprintable() or not {".", ".."}.isdisjoint(url.split("/")):
        return "the URL has a control character, or . or .. in its path"
    if (target.environment or target.ca_pem) and not url.startswith("s3:"):
        return "--env-file and --ca-file are only for S3"
    if (target.ssh_key or target.known_hosts) and not url.startswith("sftp:"):
        return "--ssh-key and --known-hosts are only for SFTP"
    if url.startswith("s3:"):
        return _s3_problem(target)
    if url.startswith("sftp:"):
        return _sftp_problem(target)
    forms = "a target is s3:https://HOST/BUCKET, sftp:USER@HOST:PATH or the absolute path of a directory below /"
    return "" if is_directory(target) and url.strip("/") else forms


def _s3_problem(target: BackupTarget) -> str:
    if not _S3.fullmatch(target.url):
        return "an S3 target is s3:https://HOST/BUCKET[/PATH], with its credentials in --env-file"
    for name, value in sorted(target.environment.items()):
        if name not in S3_VARIABLES:
            return f"the variable {name[:100]!r} is not one of {', '.join(S3_VARIABLES)}"
        if not value.isprintable():
            return f"the value of {name} has a control character"
    if bool(target.environment.get("AWS_ACCESS_KEY_ID")) != bool(target.environment.get("AWS_SECRET_ACCESS_KEY")):
        return "--env-file needs both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    if target.ca_pem and b"BEGIN CERTIFICATE" not in target.ca_pem:
        return "--ca-file has no certificate in PEM format"
    return ""


def _sftp_problem(target: BackupTarget) -> str:
    if not _SFTP.fullmatch(target.url):
        return "an SFTP target is sftp:USER@HOST:PATH or sftp://USER@HOST:PORT//PATH, without a password or a ~"
    if b"PRIVATE KEY" not in target.ssh_key:
        return "an SFTP target needs --ssh-key, with a private key that has no passphrase"
    if not target.known_hosts.strip():
        return "an SFTP target needs --known-hosts, with the server's key as ssh-keyscan prints it"
    return ""
