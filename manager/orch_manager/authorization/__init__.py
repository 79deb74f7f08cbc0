"""Access control for deployers: what their team may see and change, and the lookup of names."""
