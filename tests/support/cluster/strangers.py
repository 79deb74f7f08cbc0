"""Clients that access rules must keep out. They accept any certificate, and try again after any error."""

import http.client
import socket
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from support.any_certificate import ANY_CERTIFICATE
from support.cluster.playground_driver import wait_for
from support.cluster.web_clients import Site

_TIMEOUT_S = 10


class _Connection(http.client.HTTPConnection):
    def __init__(self, site: Site) -> None:
        super().__init__(site.host)
        self._address = site.address

    def connect(self) -> None:
        with socket.create_connection((self._address, 443), _TIMEOUT_S) as plain:
            self.sock = ANY_CERTIFICATE.wrap_socket(plain, server_hostname=self.host)

    def status(self, path: str) -> int:
        try:
            self.request("GET", path)
            with self.getresponse() as response:
                response.read()
                return response.status
        except OSError, http.client.HTTPException:
            self.close()
            return 0


def status_of(site: Site, path: str = "/") -> int:
    """Returns the status of a GET request, or 0 without an answer."""
    with closing(_Connection(site)) as connection:
        return connection.status(path)


class Knocks(dict[Site, Counter[int]]):
    """How often each site has answered with each status."""

    def wait_for(self, status: int, sites: Sequence[Site] = ()) -> None:
        """Waits until some sites, or all, have answered with a status several more times."""
        goals = {site: self[site][status] + 10 for site in sites or self}
        wait_for(lambda: all(self[site][status] >= goal for site, goal in goals.items()), f"status {status}", 60)


@contextmanager
def knocking(sites: Sequence[Site], paths: Sequence[str] = ("/",)) -> Iterator[Knocks]:
    """Sends requests on kept and on new connections during a block, and fails if one gets a page."""
    knocks, done = Knocks({site: Counter() for site in sites}), threading.Event()

    def knock(site: Site) -> None:
        with closing(_Connection(site)) as kept:
            while not done.is_set():
                statuses = [*(kept.status(path) for path in paths for _ in range(3)), status_of(site)]
                knocks[site].update(statuses)
                if not any(statuses):
                    done.wait(0.005)  # nothing listens

    with ThreadPoolExecutor(len(sites)) as pool:
        results = pool.map(knock, sites)
        try:
            yield knocks
        finally:
            done.set()
        list(results)
    assert not any(counts[200] for counts in knocks.values()), knocks
