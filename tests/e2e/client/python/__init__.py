"""Tests of the Python client. They import its installed wheel, so run them through with_wheel.sh."""
