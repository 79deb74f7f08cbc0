"""Directories of the repository, so that a test finds its files wherever the test itself is moved."""

from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
ROOT = TESTS.parent
