"""The race check: `recorder` sends changes, `checker` compares them, and `findings` sums up the races."""
