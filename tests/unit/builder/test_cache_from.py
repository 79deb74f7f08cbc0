"""Reads the steps of a --cache-from image."""

from orch_builder.steps.state import COMMENT, KEY_CHARACTERS, steps_from_history
from orch_images.model import HistoryEntry


def test_base_image_without_history() -> None:
    """A step gets its own layer, and not one of the base image's."""
    empty, written = "a" * KEY_CHARACTERS, "b" * KEY_CHARACTERS
    history = [HistoryEntry("", empty_layer=key == empty, comment=f"{COMMENT} {key}") for key in (empty, written)]
    steps = steps_from_history(history, ["base", "own"], ["lower", "upper"])
    assert [(step.chain_id, step.diff_id) for step in steps.values()] == [("lower", ""), ("upper", "own")]
