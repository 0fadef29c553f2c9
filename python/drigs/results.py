"""Results, curves and their comparison. The cluster computes all of them."""

from __future__ import annotations

from dataclasses import dataclass, field

from drigs.models import JobStatus


@dataclass(frozen=True)
class TaskResult:
    """A task's parameters and results. Those are text, exactly as they were written; `numbers` has the results as numbers."""

    task_id: str
    status: JobStatus
    parameters: dict[str, str] = field(default_factory=dict)
    results: dict[str, str] = field(default_factory=dict)
    #: Why some or all values of the task's results file are missing.
    results_error: str | None = None
    #: The results that are finite numbers. A diverged task has none for its loss.
    numbers: dict[str, int | float] = field(default_factory=dict)


@dataclass(frozen=True)
class AbandonedPoints:
    """The points of a curve that a rollback left behind. They do not rank."""

    steps: list[float]
    values: list[float | None]
    origins: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Curve:
    """The values of one tag in one directory."""

    #: The tag, with a prefix if the task has that tag in several directories.
    name: str
    #: The name whose values are the steps, or `line`.
    axis: str
    steps: list[float]
    #: None stands for a value that is not finite.
    values: list[float | None]
    #: Whether points were dropped to keep the curve within its limit.
    thinned: bool = False
    tag: str = ""
    directory: str = ""
    #: All names that can be the axis.
    axes: list[str] = field(default_factory=list)
    #: For each point, the index of its attempt in `TaskCurves.attempts`.
    origins: list[int] = field(default_factory=list)
    abandoned: AbandonedPoints | None = None
    #: With `smooth`, the moving mean of the full data at each step.
    smoothed: list[float | None] | None = None


@dataclass(frozen=True)
class TaskCurves:
    task_id: str
    curves: list[Curve]
    #: Why curves or points are missing.
    error: str | None = None
    #: The IDs of the attempts that wrote points. An unknown one is empty.
    attempts: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Best:
    """A task's lowest or highest finite value of a curve."""

    name: str
    #: `min` or `max`.
    mode: str
    value: float | None = None
    #: Whether `value` is only the last result, because the task has no such curve.
    is_last: bool = False
    #: Why points of the curve may be missing.
    error: str | None = None


@dataclass(frozen=True)
class ComparedTask:
    task_id: str
    status: JobStatus
    parameters: dict[str, str] = field(default_factory=dict)
    #: The last values, as text.
    values: dict[str, str] = field(default_factory=dict)
    best: Best | None = None


@dataclass(frozen=True)
class Statistics:
    """Describes the finite numbers that `count` of a group's tasks have."""

    count: int
    mean: float | None = None
    #: The sample standard deviation, which one number lacks.
    std: float | None = None
    min: float | None = None
    max: float | None = None


@dataclass(frozen=True)
class Group:
    """The tasks that have the same `parameters`."""

    parameters: dict[str, str | None]
    tasks: list[str]
    values: dict[str, Statistics] = field(default_factory=dict)
    best: Statistics | None = None


@dataclass(frozen=True)
class Comparison:
    tasks: list[ComparedTask]
    groups: list[Group] = field(default_factory=list)


@dataclass(frozen=True)
class MeanCurve:
    """A curve's mean and sample standard deviation over the tasks of a group."""

    parameters: dict[str, str | None]
    tasks: list[str]
    axis: str
    steps: list[float]
    mean: list[float | None]
    std: list[float | None]
    #: How many tasks have a finite value at each step.
    count: list[int]
    #: Whether each step stands for the range since the previous one.
    thinned: bool = False
