"""The manager's child processes."""

import socket
import subprocess
import sys

CHILD = """
import os, signal, sys
from orch_manager.children import prepare_child
prepare_child(600_000, os)
os.write(1, sys.stdin.buffer.read())
signal.pause()
"""


def test_a_child_ends_with_its_manager() -> None:
    """Otherwise it would obtain a certificate that nobody receives, and which counts against the CA's limits."""
    ours, theirs = socket.socketpair()
    fd = theirs.fileno()
    with ours, theirs, subprocess.Popen([sys.executable, "-c", CHILD], stdin=fd, stdout=fd) as child:
        try:
            theirs.close()
            ours.sendall(b"request")
            ours.shutdown(socket.SHUT_WR)
            assert ours.recv(7) == b"request"
            assert child.poll() is None
            ours.close()
            assert child.wait(20) == 1
        finally:
            child.kill()
