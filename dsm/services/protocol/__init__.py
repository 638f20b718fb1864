"""The state machines and messages of the services.  They do no I/O."""
