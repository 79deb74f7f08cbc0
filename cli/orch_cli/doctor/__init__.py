"""The analysis behind ``orch doctor``: turns test results from nodes into findings and advice."""
