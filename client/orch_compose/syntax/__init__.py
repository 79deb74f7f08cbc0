"""Reads YAML, env files, variables and short syntaxes, and reports problems by file and line."""
