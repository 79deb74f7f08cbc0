"""The supervisor: a single-threaded process that starts containers, monitors them and writes their logs."""
