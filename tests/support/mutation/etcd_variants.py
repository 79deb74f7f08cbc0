"""The etcd datastore without each of the conditions of its transactions in turn."""

from support.mutation.variants import Edit, Variant

_STATE = "orch_etcd/shared_state.py"
_PROVISIONING = "orch_etcd/provisioning.py"

ETCD_BUGS = tuple(
    Variant(name, (Edit(file, condition + context, context),))
    for name, file, condition, context in (
        ("an election ignores the term", _STATE, "is_unchanged(keys.term, view.term_revision), ", "*conditions]"),
        ("an election ignores the answer to a probe", _STATE, ", *conditions", "],\n"),
        ("a probe ignores the leader", _STATE, "has_value(keys.leader, leader.fence)", "], [put(keys.probe"),
        ("an append ignores the leader", _STATE, "has_value(keys.leader, leader.fence),", "\n"),
        (
            "an append ignores the end of the log",
            _STATE,
            "has_value(keys.written, keys.sign(keys.written, first.index - 1, record.previous_term)),",
            "\n",
        ),
        ("a snapshot ignores the leader", _STATE, "has_value(keys.leader, leader.fence), ", "is_unchanged("),
        ("a snapshot ignores the one before", _STATE, ", is_unchanged(keys.manifest, view.snapshot_revision)", "]"),
        ("a creator ignores another", _PROVISIONING, "is_unchanged(keys.term, term_revision)", "]"),
    )
)
