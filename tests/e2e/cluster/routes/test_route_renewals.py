"""Certificates are renewed under load while leaders fail. `-s` shows what the test counted."""

import os
import signal
import time
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.route_lab import Lab, route_lab, service
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.web_clients import posting

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

LIFETIME_S = 120
HOSTS = ("one.example.com", "two.example.com")
WRONG = "wrong.example.com"


def kill_leader_during_an_order(lab: Lab) -> None:
    """Kills the leader's orchd and manager after the CA has accepted an order, before it issues the certificate."""
    pebble, playground = lab.pebble, lab.playground
    leader = playground.leader()
    victims = [playground.process(part, leader) for part in ("orchd", "manager")]
    finished = pebble.orders() - pebble.issued()

    def caught() -> bool:
        # A whole order can take less time than the pause between two polls, so the CA is stopped during the pauses.
        pebble.process.send_signal(signal.SIGCONT)
        time.sleep(0.005)
        pebble.process.send_signal(signal.SIGSTOP)
        return pebble.orders() - pebble.issued() > finished

    wait_for(caught, "an unfinished order", 2 * LIFETIME_S)
    for victim in victims:
        victim.kill()
    wait_for(lambda: playground.leader() != leader, "another leader", 60)
    pebble.process.send_signal(signal.SIGCONT)
    playground.recover()


@pytest.mark.guarantee("HTTPS is automatic")
@pytest.mark.parametrize("renewals", [pytest.param(1, marks=pytest.mark.slow), 5])
def test_renewals_lose_nothing_although_leaders_are_killed(tmp_path: Path, busybox: str, renewals: int) -> None:
    """No expired certificate is served and no request is lost. Failovers do not reset the back-off of a wrong name.

    Each of the two hosts is renewed every 80 seconds.
    """
    playground = Playground(f"renew-{os.getpid()}", unique_subnet(5), tmp_path, managers=3)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        with route_lab(playground, LIFETIME_S) as lab:
            lab.pebble.resolve(WRONG, lab.pebble.address)  # where nothing listens on port 80
            refused = lab.deploy("wrong", web=service(WRONG), ok=False)
            assert refused.status == 1
            assert f"no certificate for {WRONG}" in refused.stderr
            assert f"{lab.pebble.address}:80" in refused.stderr
            assert playground.running("wrong_web")

            lab.deploy("renew", web=service(*HOSTS, replicas=2))
            sites = [site for host in HOSTS for site in lab.sites(host)]
            with posting(sites, pause_s=0.05) as kept, posting(sites, pause_s=0.2, reconnect=True) as new:

                def wait_for_renewals(count: int) -> None:
                    wait_for(
                        lambda: all(len(new.serials.get(host, ())) > count for host in HOSTS),
                        f"renewal {count} of each host",
                        2 * LIFETIME_S,
                    )

                for count in range(1, renewals + 1):
                    if count in {1, 3, 4}:
                        kill_leader_during_an_order(lab)
                    wait_for_renewals(count)
            validations = lab.pebble.validations(WRONG)
            print(f"kept connections: {kept}\nnew connections: {new}")
            print(f"{lab.pebble.orders()} orders, {lab.pebble.issued()} issued, {validations} validations of {WRONG}")
            assert not kept.failures
            assert not new.failures
            assert 1 <= validations <= 4
