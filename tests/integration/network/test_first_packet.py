"""A task's network works as soon as it is attached."""

import os
import re

import pytest

from support.network.client import NetworkClient
from support.network.netlab import FRONT, task, udp_socket

KERNEL = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))


@pytest.mark.skipif(KERNEL < (6, 8), reason="before Linux 6.8, a link is only activated in the background")
def test_the_first_datagram_to_a_new_task_arrives(net: NetworkClient) -> None:
    """No packet is dropped while the kernel activates a new link, even if the namespace pool is empty."""
    net.network_set(FRONT)
    with udp_socket(net.attach(task("sender", "10.0.1.5"))) as sender:
        for number in range(10, 250):
            address = f"10.0.1.{number}"
            with udp_socket(net.attach(task(f"t{number}", address))) as receiver:
                receiver.bind((address, 7))
                sender.sendto(b"first", (address, 7))
                assert receiver.recv(16) == b"first"
