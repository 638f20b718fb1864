"""State machines and messages.  They use no socket, thread or clock, so the simulator can run them."""
