"""The container runtime, which turns a plan into an isolated process."""
