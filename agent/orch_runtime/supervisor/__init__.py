"""The supervisor: a single-threaded process that forks containers, monitors them and writes their logs."""
