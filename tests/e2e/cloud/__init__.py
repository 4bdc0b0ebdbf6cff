"""Tests of the mechanisms that make slow disks and distant clients fast."""
