"""Networks that need WireGuard, VLAN or ipvlan support, which test hosts often lack."""

from pathlib import Path

import pytest

from support.guest.own_tests import run_tests

pytestmark = [pytest.mark.long, pytest.mark.timeout(700)]


def test_network_drivers_on_a_kernel_that_has_them_all(tmp_path: Path) -> None:
    """The encrypted, macvlan, ipvlan and VLAN network tests pass in the guest, and none is skipped."""
    run_tests(
        tmp_path, "tests/integration/network/test_encryption.py", "tests/integration/network/test_direct_networks.py"
    )


def test_connections_on_an_encrypted_network_are_reset(tmp_path: Path) -> None:
    """The clients of a task that is gone get a reset, as on other networks."""
    run_tests(tmp_path, "tests/integration/network/test_resets.py", "-k encrypted")


def test_a_cluster_encrypts_between_its_nodes(tmp_path: Path) -> None:
    """Two nodes exchange keys through their manager, and routes work on their encrypted network."""
    run_tests(tmp_path, "tests/e2e/cluster/networks/test_encrypted.py", "-k 'not network_check'")


def test_the_network_check_covers_encrypted_networks(tmp_path: Path) -> None:
    """The check finds a closed WireGuard port, and does not disturb encrypted traffic."""
    run_tests(tmp_path, "tests/e2e/cluster/networks/test_encrypted.py", "-k network_check")
