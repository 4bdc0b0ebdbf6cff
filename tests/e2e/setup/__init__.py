"""The builds and the set-up of the tests."""
