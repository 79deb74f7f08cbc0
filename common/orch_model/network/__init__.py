"""Rules for networks, addresses and published ports."""
