"""The soak test: a long mixed job in which no process may grow.

`program` has the workers' steps, `job` runs and measures them, and `growth` judges the measurements.
"""
