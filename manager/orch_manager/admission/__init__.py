"""Admission: the checks that every write passes before it is stored, whichever client sent it."""
