"""The check of references finds what does not exist, and accepts what does."""

import pytest
from tools.check_references import INSTALL_BY_NAME, missing_documents, stale_references


@pytest.mark.parametrize("reference", ["missing.py", "agent/missing/", "orch_cli/main.py:missing"])
def test_stale_references_are_detected(reference: str) -> None:
    assert stale_references(f"See `{reference}` and `orch_cli/main.py:main`.") == [reference]


@pytest.mark.parametrize("reference", ["docs/missing.md", '"Missing" in docs/README.md', "decision 72"])
def test_missing_documents_are_detected(reference: str) -> None:
    assert missing_documents(f'See {reference}, "Guides" in docs/README.md and decision 1.') == [reference]


def test_an_installation_by_name_is_detected() -> None:
    assert INSTALL_BY_NAME.search("pipx install --force 'orch[fast]'")
    assert not INSTALL_BY_NAME.search("pipx install ./orch")
