"""Judges the changes to services and stacks. docs/decisions/0096-one-judge.md has the rules."""
