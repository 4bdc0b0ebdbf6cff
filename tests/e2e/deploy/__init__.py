"""The files that deploy/ ships."""
