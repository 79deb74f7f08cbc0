"""Creates, changes and removes individual objects, such as one service or node. `stacks` handles whole stacks."""
