"""The state of a build stage between instructions."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from orch_builder.dockerfile.metadata import environment_of
from orch_images.model import HistoryEntry, ImageConfig
from orch_images.step_cache import CachedStep

#: The comment of each history entry that a build writes. Entries for steps append their cache key. This is a stored
#: format: `steps_from_history` reads it from images that earlier versions of orch have pushed.
COMMENT = "orch image build"
KEY_CHARACTERS = 64


@dataclass(frozen=True, slots=True)
class StageState:
    """The image that a stage has built so far. Each step returns a new state."""

    config: ImageConfig
    diff_ids: tuple[str, ...] = ()
    chain_ids: tuple[str, ...] = ()
    history: tuple[HistoryEntry, ...] = ()
    #: Build arguments declared so far in this stage, except those that a later ENV overrode.
    args: Mapping[str, str] = field(default_factory=dict)
    #: When the last file-changing step ran, in RFC 3339 format.
    created: str = ""
    #: Whether this stage has set CMD. ENTRYPOINT resets only an inherited CMD.
    sets_cmd: bool = False

    @property
    def parent_chain(self) -> str | None:
        """The chain ID of the top layer, or None if there are no layers."""
        return self.chain_ids[-1] if self.chain_ids else None

    @property
    def environment(self) -> Mapping[str, str]:
        """The variables set by ENV or inherited from the base image."""
        return environment_of(self.config)

    @property
    def variables(self) -> Mapping[str, str]:
        """The variables visible to instructions: the environment, overridden by arguments declared later."""
        return {**self.environment, **self.args}

    def with_history(self, text: str) -> StageState:
        """Returns the state with a history entry for an instruction that changed no files."""
        return replace(self, history=(*self.history, _entry(text, self.created, empty_layer=True)))

    def with_step(self, step: CachedStep, text: str, key: str) -> StageState:
        """Returns the state with a step's layer, if any, and a history entry that records its cache key."""
        history = (*self.history, _entry(text, step.created, empty_layer=not step.diff_id, key=key))
        if not step.diff_id:
            return replace(self, history=history, created=step.created)
        return replace(
            self,
            diff_ids=(*self.diff_ids, step.diff_id),
            chain_ids=(*self.chain_ids, step.chain_id),
            history=history,
            created=step.created,
        )


def _entry(text: str, created: str, *, empty_layer: bool, key: str = "") -> HistoryEntry:
    comment = f"{COMMENT} {key}".rstrip()
    return HistoryEntry(created_by=text, empty_layer=empty_layer, created=created, comment=comment)


def steps_from_history(
    history: Sequence[HistoryEntry], diff_ids: Sequence[str], chain_ids: Sequence[str]
) -> dict[str, CachedStep]:
    """Returns the build steps that orch has recorded in an image's history, by cache key.

    This is what lets any image built by orch serve as a source for --cache-from.
    """
    found: dict[str, CachedStep] = {}
    layers = iter(zip(diff_ids, chain_ids, strict=True))
    diff_id = chain_id = ""
    layers_with_history = sum(not entry.empty_layer for entry in history)
    for _ in range(len(diff_ids) - layers_with_history):
        diff_id, chain_id = next(layers)  # Skip the layers of a base image that has no history.
    for entry in history:
        if not entry.empty_layer:
            diff_id, chain_id = next(layers, ("", ""))
        comment, _, key = entry.comment.rpartition(" ")
        if comment == COMMENT and len(key) == KEY_CHARACTERS:
            found[key] = CachedStep(chain_id, "" if entry.empty_layer else diff_id, entry.created)
    return found
