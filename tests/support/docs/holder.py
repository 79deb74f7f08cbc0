"""Prepares the namespaces of a documentation test's machine, and keeps them until standard input ends.

Usage: ``tests/isolated.sh python holder.py PLAYGROUND``
"""

import subprocess
import sys
from pathlib import Path

from dnslib.server import BaseResolver, DNSLogger, DNSServer

#: The address that tests/isolated.sh gives to the machine.
ADDRESS = "198.18.0.2"


def main(playground: str) -> None:
    # As on a real manager, orch and docker find the first node without any settings.
    Path("/run/orch").symlink_to(f"orch-{playground}/node-1")
    # The name server knows no names. Without it, every pull and `orch doctor` would wait for a timeout.
    DNSServer(BaseResolver(), ADDRESS, logger=DNSLogger(logf=lambda _: None)).start_thread()
    Path("/run/resolv.conf").write_text(f"nameserver {ADDRESS}\n")
    if (target := Path("/etc/resolv.conf").resolve()).is_relative_to("/run"):  # which is empty here
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    subprocess.run(["mount", "--bind", "/run/resolv.conf", "/etc/resolv.conf"], check=True)
    print("ready", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main(sys.argv[1])
