"""Executes the stages of a build and their COPY, ADD and RUN steps."""
