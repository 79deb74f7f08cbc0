"""Rules that managers, agents and clients all apply, kept in one package so that they cannot disagree."""
