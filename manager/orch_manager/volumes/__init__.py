"""Everything that the leader does to volumes on nodes: inventory, moves, restores, backups, standbys and failovers.

The records of volumes, and the rules that the scheduler also reads, are in `orch_manager.state.volumes`.
"""
