"""The ``orch image`` and ``orch builder`` commands, which manage images and the build cache."""
