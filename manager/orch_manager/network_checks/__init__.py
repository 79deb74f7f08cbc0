"""The leader's periodic checks of the network, whose problems `orch status` reports (decision 111)."""
