"""What can go wrong, each with the server's own words."""

from __future__ import annotations

import os
import sys
import warnings
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from drigs.models import Job


class DrigsError(Exception):
    """Everything below."""

    job_ids: list[str | None] | None = None
    """From `submit_many`: the id of each job that the cluster has answered for, or None for a rejected one."""


class Unreachable(DrigsError, ConnectionError):
    """No controller answered."""


class ApiError(DrigsError):
    """The server said no. `status` is that of HTTP; where it may say yes later, it names the seconds until then."""

    reason: str | None = None
    """A stable code such as `STORAGE_FULL`, if the error has one."""

    def __init__(self, status: int, detail: str, retry_after: float = 0) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail
        self.retry_after = retry_after

    def __reduce__(self) -> tuple[type[ApiError], tuple[int, str, float], dict[str, str | None]]:
        return type(self), (self.status, self.detail, self.retry_after), {"reason": self.reason}


class Invalid(ApiError, ValueError):
    """What was asked for is wrong, and will be next time."""


class Denied(ApiError):
    """The token is missing or wrong, or does not allow this."""


class NotFound(ApiError, LookupError):
    """There is no such job or worker."""


class Conflict(ApiError):
    """It can not be done to this job as it is now."""


class Unavailable(ApiError):
    """The cluster has no leader, or too much to do, and that did not change for as long as the client waited."""


class JobFailed(DrigsError):
    """A job did not complete. `job` says how it ended."""

    def __init__(self, job: Job, output: str = "") -> None:
        why = job.error_message or job.reason or "unknown reason"
        super().__init__(f"job {job.job_id} ({job.name}) is {job.status}: {why}" + (output and f"\n{output}"))
        self.job = job
        self.output = output

    def __reduce__(self) -> tuple[type[JobFailed], tuple[Job, str]]:
        return type(self), (self.job, self.output)


def warn(message: str) -> None:
    """Gives a warning at the line that called this package."""
    frame, level = sys._getframe(), 1
    while frame.f_back and os.path.dirname(frame.f_code.co_filename) == os.path.dirname(__file__):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, stacklevel=level)


def of_status(status: int, detail: str, retry_after: float) -> ApiError:
    kinds: dict[int, type[ApiError]] = {
        400: Invalid,
        413: Invalid,
        422: Invalid,
        401: Denied,
        403: Denied,
        404: NotFound,
        409: Conflict,
        429: Unavailable,
        503: Unavailable,
    }
    # HTTP refuses what it does not know. This client chooses paths and parameters itself, but passes on the keys of a job file.
    if detail.startswith(("unknown path ", "unknown parameter ")) or "unknown key `" in detail:
        detail += " (if this client is newer than the cluster, upgrade all controllers)"
    return kinds.get(status, ApiError)(status, detail, retry_after)
