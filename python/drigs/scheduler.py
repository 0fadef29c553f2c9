"""Names of the cluster's policies, as `LocalController` sets them. The cluster itself decides what goes where."""

from __future__ import annotations


class Scheduler:
    """Whoever has none of these says a policy in the words of `drigs policy set`: `Scheduler("drf, bin-pack")`."""

    def __init__(self, policy: str | None = None) -> None:
        self.policy = policy or type(self).__name__

    def schedule(self, *_: object) -> None:
        raise NotImplementedError("schedule() is not supported: the controllers schedule jobs. See `Client.submit` and `Client.explain`")


class FIFOScheduler(Scheduler):
    """In the order in which they came."""


class PriorityScheduler(Scheduler):
    """The highest priority first."""


class FirstFitScheduler(Scheduler):
    """On the first worker with room."""


class BestFitScheduler(Scheduler):
    """Where the least stays free."""


class BinPackScheduler(Scheduler):
    """On the fewest workers."""


class MemoryAwareScheduler(Scheduler):
    """By the VRAM that is really free."""


class TopologyAwareScheduler(Scheduler):
    """On GPUs that are well connected."""


class DRFScheduler(Scheduler):
    """Whoever has the smallest share goes first (dominant resource fairness)."""

    def __init__(self) -> None:
        super().__init__("drf")


class GangScheduler(Scheduler):
    """All of a job's nodes or none, as under every policy; `inner_scheduler` says which."""

    def __init__(self, inner_scheduler: Scheduler | None = None) -> None:
        super().__init__(f"gang({inner_scheduler.policy})" if inner_scheduler else "gang")
