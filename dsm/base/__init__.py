"""Types, limits, settings, units and argument checks, which all other layers use."""
