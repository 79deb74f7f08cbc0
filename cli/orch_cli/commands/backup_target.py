"""The options that give the credentials and the recovery key for a backup target.

``orch backup target set`` and ``orch cluster restore`` share these options.
"""

import argparse

from orch_cli.errors import UsageError
from orch_cli.options.credential_files import read_text, read_variables
from orch_proto.backups_pb2 import BackupTarget


def add_target_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that name the files with a backup target's credentials and recovery key.

    `read_target` and `read_recovery_key` read these files.
    """
    for flag, text in (
        ("--env-file", "for S3: a file that sets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
        ("--ca-file", "for S3: the certificate of a private CA"),
        ("--ssh-key", "for SFTP: a private key without a passphrase"),
        ("--known-hosts", "for SFTP: the server's keys, as ssh-keyscan prints them"),
        ("--key-file", "file with the recovery key, if the target already has backups; - reads it from standard input"),
    ):
        parser.add_argument(flag, default="", metavar="FILE", help=text)


def has_target_options(arguments: argparse.Namespace) -> bool:
    """Returns whether the user gave any option for a backup target's credentials or recovery key."""
    return any((arguments.env_file, arguments.ca_file, arguments.ssh_key, arguments.known_hosts, arguments.key_file))


def read_target(url: str, arguments: argparse.Namespace) -> BackupTarget:
    """Returns the backup target at `url`, with the credentials from the files that the options name.

    Raises:
        UsageError: a file cannot be read.
    """
    return BackupTarget(
        url=url,
        environment=read_variables(arguments.env_file),
        ca_pem=read_text(arguments.ca_file).encode(),
        ssh_key=read_text(arguments.ssh_key).encode(),
        known_hosts=read_text(arguments.known_hosts),
    )


def read_recovery_key(arguments: argparse.Namespace) -> str:
    """Returns the backups' recovery key from ``--key-file``, or an empty string without that option.

    Raises:
        UsageError: the file cannot be read, is empty, or contains more than the key.
    """
    words = read_text(arguments.key_file).split()
    if arguments.key_file and len(words) != 1:
        why = "it must contain only the key" if words else "it is empty"
        advice = "while the cluster that made the backups runs, it prints the key: orch backup key"
        raise UsageError(f"cannot read the recovery key from {arguments.key_file}", why, advice)
    return "".join(words)
