"""The code that the Python suites share. `tests/support/python` runs a script with this package.

A suite's launcher calls `launch` to start a script inside a lab. That script then uses `lab` to
add hosts and to run commands on them. Both are clients of the `lab` command.
"""
