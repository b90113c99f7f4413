"""The rows of the report."""

import contextlib
from typing import Iterator, List

from ..host import HostError, Json

PASSED, FAILED, SKIPPED = "passed", "FAILED", "skipped"


class SkipError(Exception):
    """The reason why a check cannot run."""


class Results:
    """The checks of one task."""

    def __init__(self) -> None:
        self.rows: List[Json] = []

    @contextlib.contextmanager
    def check(self, step: int, subject: str) -> Iterator[Json]:
        """Adds a row. An error ends only this check, so that one run finds all faults.

        The caller sets `detail`, and the `rates` that the report compares by their names.
        """
        row: Json = {"step": step, "subject": subject, "result": PASSED, "detail": "", "rates": {}}
        self.rows.append(row)
        try:
            yield row
        except SkipError as reason:
            row.update(result=SKIPPED, detail=str(reason))
        except (HostError, OSError) as error:
            row.update(result=FAILED, detail=str(error))


def require(condition: object, problem: str) -> None:
    if not condition:
        raise HostError(problem)
