"""Jobs that serve HTTP under a stable URL."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Service:
    """The unfinished jobs that were submitted with one service name."""

    name: str
    user: str
    jobs: list[str]
    #: Whether all users may call the service, and not only its owner and admins.
    shared: bool
    #: Number of running tasks that pass the readiness check.
    ready: int
    running: int
    #: The service's URL on each reachable controller. Requests need a DRIGS token as their bearer token.
    urls: list[str]
    #: Why a task is not ready.
    problem: str | None = None
    #: The names by which requests to a gateway's `/v1` select the service.
    models: list[str] = field(default_factory=list)
    #: Whether the service waits for a request before it starts.
    asleep: bool = False
