"""The ``orch`` command line: commands, the API client and output formatting."""
