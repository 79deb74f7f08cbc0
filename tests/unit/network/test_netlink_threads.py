"""The node daemon uses netlink in several threads at once."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket


def test_threads_do_not_see_each_others_responses() -> None:
    """Each socket gets the responses to its own requests, whatever the sockets of other threads receive."""

    def list_links() -> None:
        with closing(NetlinkSocket(NETLINK_ROUTE)) as netlink:
            for _ in range(200):
                assert "lo" in rt.links_by_name(netlink)

    with ThreadPoolExecutor(4) as pool:
        for thread in [pool.submit(list_links) for _ in range(4)]:
            thread.result()
