"""Creates the components of the agent, one group in each module. `agent` connects the groups and runs them."""
