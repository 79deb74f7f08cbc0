"""The life of a release. docs/decisions/0097-revisions.md has the model.

- `changes` takes a new spec, and `revisions` decides which revision is stable and which is new.
- `dependencies` makes a new revision wait, and `revision_choice` says which revision each slot gets meanwhile and
  afterwards.
- `first_batch` says when a new revision may spread.
- `pauses`, `promotion` and `rollback` steer a rollout.
- `pods` and `pod_revisions` give a pod one rollout.
- `routes_and_ports` keeps and moves routes and ports, and `pending_removal` removes pruned services last.
- `stack_releases` chooses what a stack returns to, `atomic` when, and `completed_work` what does not run again.
- `service_phases`, `http_errors` and `stack_phases` store the rollout status.
"""
