"""The ``orch task`` commands, which work with the tasks of services and with standalone containers."""
