"""The rules for changing a service or a stack: revisions, rollouts, rollbacks and the results of releases.

docs/decisions/0097-revisions.md explains the model. The modules, in the order in which a deploy uses them:

- `changes` applies a new spec to a service, and `revisions` tracks which of its two revisions is the stable one.
- `dependencies` makes a new revision wait for the services in `depends_on`, and `migrations` makes it wait for a
  migration that is still running.
- `revision_choice` decides which revision a slot gets when it needs a task.
- `first_batch` decides when the first new tasks have worked for long enough that the update can continue.
- `service_phases` and `error_rate_analysis` evaluate a rollout by its tasks and its responses, and store the result.
  `stack_phases` combines the results into the phase of the stack's release.
- `routes_and_ports` keeps old routes and ports served during a rollout, and `pending_removal` removes the services
  that a release has dropped once it has succeeded.
- `pauses`, `promotion`, `rollback` and `stops` pause, promote, undo and stop a rollout.
- `stack_releases` chooses the release that a stack rolls back to, `atomic` rolls back automatically, and
  `completed_work` keeps a rollback from running jobs again.
- `pods` and `pod_revisions` make the services of a pod share one rollout.
- `kept_access_rules` and `local_images` say which access rules and images a rollback keeps or needs.
"""
