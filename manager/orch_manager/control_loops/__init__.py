"""The control loops of the leader: orchestrator, allocator, scheduler and cleanup."""
