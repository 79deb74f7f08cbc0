"""The cluster's event history. Every manager derives events from the replicated log, stores them and serves them."""
