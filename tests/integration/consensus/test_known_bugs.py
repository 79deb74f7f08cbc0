"""Mutation tests: the tests of the Raft core and of the etcd datastore catch bugs injected into a copy of them."""

from pathlib import Path

import pytest

from support.mutation.etcd_variants import ETCD_BUGS
from support.mutation.patching import RULES, TRANSACTIONS, first_failure, patched_source
from support.mutation.variants import ALL, KNOWN_BUGS, Variant

pytestmark = pytest.mark.long


@pytest.mark.parametrize("variant", ALL + ETCD_BUGS, ids=lambda variant: variant.name)
def test_variant_applies(variant: Variant) -> None:
    """Each variant applies to the current source and produces valid Python."""
    for name, text in patched_source(variant).items():
        compile(text, name, "exec")


def test_all_known_bugs_are_listed() -> None:
    """All 26 known bugs have a variant."""
    assert len(KNOWN_BUGS) == 26


@pytest.mark.timeout(180)
@pytest.mark.parametrize("variant", ALL, ids=lambda variant: variant.name)
def test_rule_tests_catch_variant(variant: Variant, tmp_path: Path) -> None:
    """The rule tests catch each bug without help from the scenarios or the simulation."""
    assert first_failure(variant, tmp_path, RULES, timeout_s=120) is not None


@pytest.mark.timeout(180)
@pytest.mark.parametrize("variant", ETCD_BUGS, ids=lambda variant: variant.name)
def test_every_condition_of_a_transaction_in_etcd_is_needed(variant: Variant, tmp_path: Path) -> None:
    """A test fails if any one condition is dropped."""
    assert first_failure(variant, tmp_path, TRANSACTIONS, timeout_s=120) not in {None, "timeout"}


@pytest.mark.timeout(180)
@pytest.mark.parametrize("tests", [RULES, TRANSACTIONS], ids=["raft", "etcd"])
def test_unmodified_copy_passes(tests: list[str], tmp_path: Path) -> None:
    """An unmodified copy passes, so any failure is caused by the injected bug."""
    assert first_failure(Variant("unmodified", ()), tmp_path, tests, timeout_s=120) is None
