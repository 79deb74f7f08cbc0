"""Rules for services and their tasks: modes, restarts and job completions."""
