"""Submits many jobs in few requests."""

from __future__ import annotations

import json
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from drigs.errors import ApiError, DrigsError, Invalid, Unavailable, of_status

#: The cluster's limit on the jobs in one request.
MAX_JOBS = 500
#: Half of its limit on their size. A larger job is sent alone.
MAX_BYTES = 512 << 10


class Submission(NamedTuple):
    """A job file whose files are uploaded."""

    job: dict[str, Any]
    origin: dict[str, Any]
    """The keys that record the Git commit, the files' times and what was left out."""
    key: str


#: The cluster's answer to one job.
Outcome = dict[str, Any] | ApiError


def submit_all(
    submissions: Sequence[Submission], post_batch: Callable[[bytes], Any], post_one: Callable[[Submission], dict[str, Any]]
) -> list[str]:
    """Returns the jobs' ids. Raises the first rejection after trying all jobs, with the others' ids in its `job_ids`."""
    outcomes: list[Outcome] = []
    try:
        for group, body in _groups(submissions):
            answers = _try_batch(body, post_batch) if len(group) > 1 else None
            for index, submission in enumerate(group):
                outcomes.append(_try_one(submission, post_one) if answers is None else answers[index])
        for accepted in (it for it in outcomes if isinstance(it, dict)):
            for warning in accepted.get("warnings", ()):
                warnings.warn(f"job {accepted['job_id']}: {warning}", stacklevel=3)
        rejected = [(index, it) for index, it in enumerate(outcomes) if isinstance(it, ApiError)]
        if rejected:
            index, first = rejected[0]
            first.args = (f"the cluster rejected {len(rejected)} of the {len(outcomes)} jobs, first at index {index}: {first.detail}",)
            raise first
    except DrigsError as error:
        error.job_ids = [str(it["job_id"]) if isinstance(it, dict) else None for it in outcomes]
        raise
    return [str(it["job_id"]) for it in outcomes if isinstance(it, dict)]


def _groups(submissions: Sequence[Submission]) -> Iterator[tuple[Sequence[Submission], bytes]]:
    """Yields the jobs of each request, with its body."""
    texts = [json.dumps({"spec": {**it.job, **it.origin}, "idempotency_key": it.key}) for it in submissions]
    start = size = 0
    for end, text in enumerate(texts, 1):
        size += len(text)
        if end == len(texts) or end - start == MAX_JOBS or size + len(texts[end]) > MAX_BYTES:
            yield submissions[start:end], f'{{"jobs": [{",".join(texts[start:end])}]}}'.encode()
            start, size = end, 0


def _try_batch(body: bytes, post_batch: Callable[[bytes], Any]) -> list[Outcome] | None:
    """Returns None if the batch is invalid as a whole. Single requests with the same keys then show which jobs are."""
    try:
        answers = post_batch(body)["jobs"]
    except Invalid:
        return None
    return [it["accepted"] if "accepted" in it else _rejection(it["rejected"]) for it in answers]


def _try_one(submission: Submission, post_one: Callable[[Submission], dict[str, Any]]) -> Outcome:
    try:
        return post_one(submission)
    except Unavailable:
        raise
    except ApiError as error:
        return error


def _rejection(problem: dict[str, Any]) -> ApiError:
    error = of_status(problem["status"], problem["detail"], 0)
    error.reason = problem.get("reason")
    return error
