"""Translates store and Raft errors into API errors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from orch_consensus import errors as consensus_errors
from orch_manager.store import errors as store_errors
from orch_rpc import errors


class LeaderRequired(errors.Unavailable):
    """A request needed the leader and had no effect. The forwarder retries it on the leader."""

    def __init__(self, what: str) -> None:
        super().__init__(what, "this manager is not the leader", "contact the leader, or try again soon")


@contextmanager
def translate_errors(what: str) -> Iterator[None]:
    """Translates the errors of a write or read barrier into API errors.

    Args:
        what: the first part of the message, such as "cannot deploy stack shop".

    Raises:
        OrchError: the write was rejected, or its outcome is unknown.
    """
    try:
        yield
    except (store_errors.NameTaken, store_errors.DuplicateId) as error:
        raise errors.AlreadyExists(what, str(error)) from error
    except store_errors.VersionConflict as error:
        raise errors.OutOfDate(
            what, "it was changed concurrently", "review the current version and try again"
        ) from error
    except store_errors.ObjectNotFound as error:
        raise errors.NotFound(what, str(error)) from error
    except store_errors.TransactionTooLarge as error:
        raise errors.ResourceExhausted(what, str(error)) from error
    except (store_errors.StoreBusy, consensus_errors.ProposalQueueFull) as error:
        raise errors.Unavailable(what, "the manager's write queue is full", "try again") from error
    except consensus_errors.ProposalOutcomeUnknown as error:
        raise errors.OutcomeUnknown(what, str(error), "check the state before retrying") from error
    except consensus_errors.NotLeader as error:
        raise LeaderRequired(what) from error
    except consensus_errors.ReadUnconfirmed as error:
        advice = "try again soon; `orch --stale ...` shows what this manager knows, which may be out of date"
        raise errors.Unavailable(what, "no leader confirmed that the state is current", advice) from error
    except consensus_errors.ConsensusError as error:
        raise errors.Unavailable(what, str(error), "check the manager's log") from error
