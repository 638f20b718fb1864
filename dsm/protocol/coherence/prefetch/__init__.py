"""Predicts which pages a node will need.  A wrong guess costs time, but cannot change a result."""
