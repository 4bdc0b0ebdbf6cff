"""Registry of the checks. Each module of this package is a group of checks.

A check receives the `Cluster`, raises an exception if it fails, and may return figures to print.
"""

import dataclasses
from collections.abc import Callable


@dataclasses.dataclass
class Check:
    function: Callable
    # Estimated duration on two idle cores.
    seconds: int
    # Whether each random selection contains the check.
    mandatory: bool = False
    # An earlier check whose objects this check uses.
    needs: Callable | None = None

    @property
    def group(self):
        return self.function.__module__.removeprefix("checks.")

    @property
    def name(self):
        return self.function.__name__


CHECKS = []


def check(**properties):
    """Registers a function as a check. The first line of its docstring is the description in the output."""

    def register(function):
        CHECKS.append(Check(function, **properties))
        return function

    return register
