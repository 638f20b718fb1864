"""The race check.  A manager imports this package only if its cluster checks for races."""
