"""Rules that managers, agents and clients all apply."""
