"""Command implementations. `orch_cli.command_table` maps command names to the handlers in these modules."""
