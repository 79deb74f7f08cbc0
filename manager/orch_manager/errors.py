"""Translates store and consensus errors into API errors."""

from collections.abc import Iterator
from contextlib import contextmanager

from orch_consensus import errors as consensus_errors
from orch_manager.store import errors as store_errors
from orch_rpc import errors
from orch_rpc.authorization import current_call
from orch_rpc.caller_categories import is_admin
from orch_rpc.callers import Caller, CallerKind


class LeaderRequired(errors.Unavailable):
    """A request needed the leader and had no effect. The forwarder retries it on the leader."""

    def __init__(self, what: str) -> None:
        super().__init__(what, "this manager is not the leader", "contact the leader, or try again soon")


def sees_datastore(caller: Caller) -> bool:
    """Returns whether a caller may learn the datastore's addresses, files and health."""
    return caller.kind is CallerKind.MANAGER or is_admin(caller)


def explain(problem: consensus_errors.ExternalDatastoreError, caller: Caller) -> tuple[str, str]:
    """Returns the (reason, advice) to show a caller for an etcd error.

    Managers and administrators get the details. Other callers get a generic message that reveals nothing about etcd's
    setup.
    """
    if sees_datastore(caller):
        return problem.reason, problem.advice
    reason = "etcd is full" if isinstance(problem, consensus_errors.DatastoreFull) else "the managers cannot use etcd"
    return reason, "ask an administrator to run `orch doctor etcd`"


def _is_trusted() -> bool:
    """Returns whether the current error message may include details about the datastore.

    That is the case outside an API call, where the error only goes to the log, and if the caller is a manager or an
    administrator.
    """
    return not current_call().method or sees_datastore(current_call().caller)


@contextmanager
def translate_errors(what: str) -> Iterator[None]:
    """A context manager that translates the errors of a store write or read barrier into API errors.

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
    except store_errors.StorePaused as error:
        why = "writes are paused while `orch cluster migrate` copies the state; nothing was changed"
        raise errors.Unavailable(what, why, "try again soon") from error
    except (store_errors.StoreBusy, consensus_errors.ProposalQueueFull) as error:
        raise errors.Unavailable(what, "the manager's write queue is full", "try again") from error
    except consensus_errors.ProposalOutcomeUnknown as error:
        reason = str(error) if _is_trusted() else "the write was interrupted, and may still take effect"
        raise errors.OutcomeUnknown(what, reason, "check the state before retrying") from error
    except consensus_errors.ExternalDatastoreError as error:
        reason, advice = (error.reason, error.advice) if _is_trusted() else explain(error, current_call().caller)
        # Clients retry while the cluster is unavailable, but a full datastore waits for an operator.
        kind = errors.ResourceExhausted if isinstance(error, consensus_errors.DatastoreFull) else errors.Unavailable
        raise kind(what, f"{reason}; nothing was changed", advice) from error
    except consensus_errors.NotLeader as error:
        raise LeaderRequired(what) from error
    except consensus_errors.ReadUnconfirmed as error:
        advice = "try again soon, or see `orch node info`; `orch --stale ...` shows this manager's possibly older state"
        raise errors.Unavailable(what, "no leader confirmed that the state is current", advice) from error
    except consensus_errors.ConsensusError as error:
        raise errors.Unavailable(what, str(error), "check the manager's log") from error
