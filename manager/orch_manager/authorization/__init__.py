"""Access control for team members: what their team may see and change, and the lookup of names."""
