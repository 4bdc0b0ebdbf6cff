"""The data and the members of earlier releases."""
