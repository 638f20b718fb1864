"""Runs a rank for `dsm.start`."""

from dsm.starter.serving import main

main()
