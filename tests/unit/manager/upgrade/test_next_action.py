"""What a manager decides when it wins an election while the state has the old form."""

import pytest

from orch_manager.upgrade.takeover import Action, Voter, next_action


@pytest.mark.parametrize(
    ("answers", "quorum", "at_first", "when_overdue"),
    [
        ("NEW", 1, Action.MIGRATE_SCHEMA, Action.MIGRATE_SCHEMA),
        ("NEW OLD", 2, Action.TRANSFER, Action.TRANSFER),
        ("NEW ABSENT", 2, Action.WAIT, Action.WAIT),
        ("NEW OLD ABSENT", 2, Action.TRANSFER, Action.TRANSFER),
        ("NEW NEW OLD", 2, Action.TRANSFER, Action.MIGRATE_SCHEMA),
        ("NEW NEW ABSENT", 2, Action.MIGRATE_SCHEMA, Action.MIGRATE_SCHEMA),
        ("NEW NEW ABSENT ABSENT ABSENT", 3, Action.WAIT, Action.WAIT),
        # On etcd, one manager is a quorum.
        ("NEW OLD OLD", 1, Action.TRANSFER, Action.MIGRATE_SCHEMA),
        ("NEW ABSENT ABSENT", 1, Action.MIGRATE_SCHEMA, Action.MIGRATE_SCHEMA),
    ],
)
def test_a_schema_migration_is_the_last_resort_and_needs_a_quorum_of_new_managers(
    answers: str, quorum: int, at_first: Action, when_overdue: Action
) -> None:
    voters = [Voter[name] for name in answers.split()]
    assert next_action(voters, quorum, is_transfer_overdue=False) is at_first
    assert next_action(voters, quorum, is_transfer_overdue=True) is when_overdue
