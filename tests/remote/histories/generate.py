"""Makes a history from a seed: how the program saves, where, on how many nodes, and what interrupts it."""

import random
from dataclasses import dataclass, replace

MAX_NODES = 3


@dataclass(frozen=True)
class Place:
    """Where the program saves, and how the job is told."""

    directory: str
    flags: tuple[str, ...]
    # The directory's path in `drigs cp --checkpoint`.
    in_snapshot: str = ""

    @property
    def has_snapshots(self):
        return bool(self.flags)


PLACES = [
    Place("$DRIGS_CHECKPOINT_DIR", ("--checkpoint-sync",)),
    Place("out", ("--checkpoint-sync", "--checkpoint-dir", "out")),
    Place("out", ("--checkpoint-sync", "--checkpoint-dir", "out", "--artifacts", "out")),
    Place("out", ("--checkpoint-sync", "--artifacts", "out"), ".drigs-artifacts/out/"),
]
RESUMABLE, WITHOUT_FLAGS = Place("out", ("--resumable",), "out/"), Place("out", ())


@dataclass(frozen=True)
class Style:
    """How the program saves."""

    # "directories" (step-3/rank-0.bin), "files" (step-3-rank-0.bin) or "one path" (last/rank-0.bin).
    layout: str
    # Otherwise only rank 0 saves.
    is_sharded: bool
    # What is renamed: "none", each "file" by its rank, or by rank 0 a "directory" for each save or one "reused directory".
    # With "backup", rank 0 renames the last save before all write the next.
    # huggingface/transformers#28848: the temporary directories of the other nodes were left behind.
    staging: str
    # What rank 0 writes once all shards are written: "none", an "index" beside them, or the file "latest".
    marker: str
    # The number of checkpoints to keep, or 0 for all.
    keep: int
    # "rank 0" deletes an old directory, or "each rank" its own files.
    deleter: str
    # "none", "one name" for all ranks, one for "each rank", or such a log that is also "busy" between the steps.
    log: str

    @property
    def overwrites(self):
        """Whether a rank writes each save to the same path, so that only the time of a file tells its save."""
        return self.layout == "one path" or self.staging == "reused directory"

    @property
    def skips_partial_saves(self):
        return not self.overwrites and (self.marker != "none" or self.staging == "directory")

    @property
    def touches_other_ranks_files(self):
        """Whether rank 0 renames or deletes what another has written. On separate disks, only snapshots repeat that."""
        return self.is_sharded and (self.staging not in ("none", "file") or (self.keep > 0 and self.deleter == "rank 0"))


@dataclass(frozen=True)
class Interruption:
    """What ends an attempt, at the save of `step`."""

    step: int
    # "kill" and "fail" end one rank, and "lose" a machine. "requeue" and "cancel" stop all ranks. After "preempt" they save once more,
    # and with "finish" they succeed early. `rerun --resume` follows "cancel" and "finish", and all kinds in a job without flags.
    kind: str
    # While one rank is "writing", "between" the other ranks' writes and its own, "after" the save, or once that is "stored".
    moment: str
    # That one rank.
    rank: int
    # The seconds from the moment to the interruption.
    delay: float
    # The number of nodes of the next attempt.
    nodes: int
    # Whether the user edits a file of the project before `rerun --resume`, which changes the later steps.
    edits: bool = False
    # Whether another user's job then fills all disks, before the job goes on.
    fills_disks: bool = False


@dataclass(frozen=True)
class History:
    seed: int
    style: Style
    place: Place
    nodes: int
    steps: int
    interruptions: tuple[Interruption, ...]
    # The steps whose save is stored before the program goes on. After the others, it waits for `pause` seconds.
    stored_steps: frozenset[int]
    pause: float
    # For some steps, a rank and the seconds by which its save is late.
    late: dict[int, tuple[int, float]]


def generate(seed):
    history, rng = generate_synced(seed), random.Random(f"files {seed}")
    history = replace(history, place=rng.choice([history.place, RESUMABLE, WITHOUT_FLAGS]))
    if not history.place.has_snapshots:
        history = without_snapshots(history)
    interruptions = []
    for it in history.interruptions:
        is_resumed = it.kind in ("cancel", "finish") or not history.place.has_snapshots
        # The run by hand must know the step at which the edit takes effect.
        is_exact = it.moment == "stored" or it.kind == "finish" or (it.moment == "after" and not history.place.has_snapshots)
        edits = is_resumed and is_exact and rng.random() < 0.6
        interruptions.append(replace(it, edits=edits, fills_disks=is_resumed and rng.random() < 0.3))
    return replace(history, interruptions=tuple(interruptions))


def without_snapshots(history):
    """Leaves out what a run by hand on the same machines would not survive either."""
    style, interruptions = history.style, []
    for it in history.interruptions:
        kind = {"lose": "kill", "requeue": "cancel"}.get(it.kind, it.kind)
        moment = it.moment if it.moment != "stored" and style.skips_partial_saves else "after"
        nodes = 1 if style.touches_other_ranks_files else it.nodes
        interruptions.append(replace(it, kind=kind, moment=moment, nodes=nodes, rank=0 if style.touches_other_ranks_files else it.rank))
    history = replace(history, interruptions=tuple(interruptions), stored_steps=frozenset(), late={})
    return replace(history, nodes=1) if style.touches_other_ranks_files else history


def generate_synced(seed):
    rng = random.Random(seed)
    style, place, first_nodes = generate_style(rng), rng.choice(PLACES), rng.choice([1, 2, 2, 2, 3, 3])
    interruptions, late, uneven_steps = [], {}, set()
    step, nodes, first_step = 0, first_nodes, 1
    for _ in range(rng.randint(2, 4)):
        begin, step = step + 1, step + rng.randint(1, 3)
        # Nothing tells which nodes take part in the first save of a job, or in the first after a change of size.
        if nodes > 1 and (slow := rng.randint(begin, step)) > first_step and rng.random() < 0.3:
            late[slow] = rng.randrange(nodes), rng.choice([3, 5, 8])
        interruption = generate_interruption(rng, style, step, nodes, is_first_save=step == first_step)
        interruptions.append(interruption)
        if interruption.moment in ("writing", "between"):
            uneven_steps.add(step)
        if interruption.nodes != nodes:
            nodes, first_step = interruption.nodes, step + 1
    steps = step + rng.randint(1, 2)
    # A node that reuses a directory which another has renamed holds only its newest shard.
    is_reused = style.staging == "reused directory" and style.layout != "one path" and style.keep != 1
    is_slow = rng.random() < 0.25 or is_reused or style.staging == "backup"
    stored = {it for it in range(1, steps) if is_slow or rng.random() < 0.15} | {rng.randint(1, max(1, step - 1))}
    if style.overwrites:
        # Otherwise the late rank's previous shard cannot be told from a new one.
        stored |= {it - 1 for it in uneven_steps | set(late) if it > 1}
    return History(seed, style, place, first_nodes, steps, tuple(interruptions), frozenset(stored), rng.choice([0.1, 0.5, 1.5]), late)


def generate_style(rng):
    layout = rng.choice(["directories", "directories", "files", "one path", "one path"])
    renames = {"directories": ["directory", "directory", "reused directory"], "files": [], "one path": ["reused directory", "backup"]}
    staging = rng.choice(["none", "none", "none", "file", *renames[layout]])
    marker = rng.choice(["none", "index"] + ["latest"] * (layout == "directories"))
    keep = 0 if layout == "one path" else rng.choice([0, 1, 1, 2])
    # A rank deletes only what it can see on its own disk.
    deleter = "each rank" if layout == "files" else "rank 0" if "directory" in staging else rng.choice(["rank 0", "each rank"])
    return Style(layout, rng.random() < 0.75, staging, marker, keep, deleter, rng.choice(["none", "one name", "each rank", "busy"]))


def generate_interruption(rng, style, step, nodes, is_first_save):
    kind = rng.choice(["kill", "kill", "fail", "lose", "lose", "requeue", "preempt", "cancel", "finish"])
    if kind in ("requeue", "cancel", "finish") and rng.random() < 0.5:
        other = rng.choice([it for it in range(1, MAX_NODES + 1) if it != nodes])
        return Interruption(step, kind, "after" if kind == "finish" else "stored", 0, 0, other)
    moments = ["after"]
    if kind not in ("preempt", "finish"):
        moments.append("stored")
        if not is_first_save or style.skips_partial_saves:
            # A program that fails by itself closes its file, which then looks whole.
            moments += ["between"] + ["writing"] * (kind != "fail")
        elif step == 1 and kind == "kill":
            moments.append("writing")
    moment = rng.choice(moments)
    rank = rng.randrange(nodes) if style.is_sharded or moment != "writing" else 0
    return Interruption(step, kind, moment, rank, rng.choice([0, 0, 1, 2.5, 6]) if kind not in ("preempt", "finish") else 0, nodes)
