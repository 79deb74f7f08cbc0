"""Helpers, fixtures and pytest plugins. Test suites import from this package, and never from each other."""
