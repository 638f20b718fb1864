"""Starting, inspecting and ending processes."""
