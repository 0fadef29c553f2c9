"""The dashboard of a real cluster with 30 workers, 240 simulated GPUs and a week of history.

Set DRIGS_SCREENSHOTS to a directory to save a picture of every page.
"""

import json
import math
import os
import re
import sqlite3
import time
import unittest
from contextlib import closing
from pathlib import Path
from typing import Any

import browser
from drigs_testing import DRIGS, Lab, wait_for

MINUTE = 60_000
WEEK = 7 * 24 * 60
# The minutes of the week in which no controller ran, and those in which only the last controller did.
OUTAGE = range(3000, 3360)
ONE_CONTROLLER = range(6000, 7500)


def past_load(minute: int) -> tuple[int, int, int]:
    """Returns the allocated GPUs, their utilization in percent and the waiting tasks in one minute of the week."""
    day = math.sin(2 * math.pi * minute / 1440)
    return round(180 + 55 * day), round(60 + 20 * day), round(max(0.0, 90 * day) * (1 + minute / WEEK))


@unittest.skipUnless(browser.find(), "Chromium is missing (apt-get install chromium): the dashboard is not tested")
@unittest.skipUnless(DRIGS.exists(), f"{DRIGS} is missing (cargo build): the dashboard of a real cluster is not tested")
class LargeCluster(unittest.TestCase):
    def setUp(self) -> None:
        # With the default timeouts, 30 workers on a busy machine cause one election after another.
        env = os.environ | {"DRIGS_HEARTBEAT": "250ms", "DRIGS_ELECTION_MIN": "1500ms", "DRIGS_ELECTION_MAX": "2500ms"}
        self.lab = Lab("--workers", 30, "--cpus", 16, "--gpus", "simulated:8xA100", "--lease", "10s", env=env)
        self.addCleanup(self.lab.close)
        self.page = browser.Browser()
        self.addCleanup(self.page.close)
        self.page.size(1500, 1150)

    def wait_for_tasks(self, **expected: int) -> None:
        wait_for(f"the tasks to be {expected}", lambda: expected.items() <= self.lab.json("status")["tasks"].items())

    def restart_with_a_week_of_history(self) -> None:
        files = {id: self.lab.dir / f"controller-{id}/history.db" for id in (1, 2, 3)}

        def has_samples(file: Path) -> bool:
            try:
                with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as db:
                    return bool(db.execute("SELECT 1 FROM utilization").fetchone())
            except sqlite3.OperationalError:
                return False

        wait_for("a stored sample on every controller", lambda: all(map(has_samples, files.values())))
        for id in files:
            self.lab.kill(f"controller-{id}")
        first = int(time.time() * 1000) // MINUTE - WEEK
        for id, file in files.items():
            minutes = [it for it in range(WEEK) if it not in OUTAGE and (id == 3 or it not in ONE_CONTROLLER)]
            loads = ((minute, *past_load(minute)) for minute in minutes)
            rows = [((first + at) * MINUTE, 6, 6 * 240, 6 * held, 6 * 240, 6 * 240 * busy, 6 * queue) for at, held, busy, queue in loads]
            with closing(sqlite3.connect(file)) as db, db:
                db.executemany("INSERT OR REPLACE INTO utilization VALUES (?, ?, ?, ?, ?, ?, ?)", rows)
        self.lab.restart()

    def submit_load(self) -> None:
        """Allocates 232 GPUs to 36 tasks. Leaves 35 tasks of two jobs queued, and 3 tasks of one job held."""
        self.lab.drigs("queue", "set", "night")
        sleep = ("--lost-after", "1h", "--", "sleep", "3600")
        self.lab.drigs("submit", "-J", "pretrain", "-G", "8", "-a", "0-27", *sleep)
        self.wait_for_tasks(running=28)
        self.lab.drigs("worker", "drain", next(it["name"] for it in self.lab.json("workers") if not it["gpus_used"]))
        self.lab.drigs("submit", "-J", "sweep", "--queue", "night", "-G", "1", "-a", "0-41", *sleep)
        self.wait_for_tasks(running=36)
        self.lab.drigs("submit", "-J", "large", "-G", "8", *sleep)
        self.lab.drigs("submit", "-J", "later", "--hold", "-a", "0-2", *sleep)
        self.wait_for_tasks(running=36, scheduled=0, queued=35, pending=3)

    def sign_in(self, controller: dict[str, Any]) -> None:
        self.page.call("Page.navigate", url=f"http://{controller['http']}/")
        self.page.wait("!!document.querySelector('dialog')")
        self.page.type(self.lab.secret)
        self.page.press("Enter")
        self.page.wait("!!document.querySelector('main h1')")

    def show(self, view: str, text: str) -> None:
        self.page.run(f"location.hash = '#/{view}'")
        self.page.sees(text)
        self.assertNotRegex(self.page.run("document.body.innerText"), r"undefined|NaN|null|\[object|Invalid")

    def save_picture(self, name: str) -> None:
        if directory := os.environ.get("DRIGS_SCREENSHOTS"):
            self.page.shoot(Path(directory, f"{name}.png"))

    def texts(self, selector: str) -> list[str]:
        found = self.page.run(f"[...document.querySelectorAll({json.dumps(selector)})].map((it) => it.innerText)")
        return [" ".join(text.split()) for text in found]

    def column(self, table: str, number: int) -> list[str]:
        return self.texts(f"table[aria-label={table}] tbody td:nth-child({number})")

    def check_counts(self, name: str, *, workers: int, running: int, recovering: int, allocated: int) -> None:
        """Checks every page against the same numbers. `workers` and `allocated` count only reachable workers."""
        gpus, active = 8 * workers, running + recovering
        status = self.lab.json("status")
        self.assertEqual((status["gpus"], status["gpus_used"], status["tasks"]["running"]), (gpus, allocated, running))

        self.show("", "Waiting jobs by reason")
        self.page.sees("Each step is the average")
        self.page.wait(f"document.querySelector('#nav .note')?.textContent === '{running + 35} tasks'")
        figures = dict(zip(self.texts(".figures dt"), self.texts(".figures dd"), strict=True))
        self.assertEqual(figures["GPUs allocated"], f"{allocated} of {gpus}")
        self.assertEqual(figures["CPUs allocated"], f"{running} of {16 * workers}")
        self.assertEqual(figures["Running"], f"{running} tasks" + (f", {recovering} recovering" if recovering else ""))
        self.assertEqual(figures["Waiting"], "35 tasks, and 3 held or blocked")
        vram, total = map(float, re.findall(r"[\d.]+", figures["VRAM allocated"]))
        self.assertAlmostEqual(vram / total, allocated / gpus, delta=0.01)
        self.assertEqual((len(self.texts(".tank:not(.offline)")), len(self.texts(".tank.held:not(.offline)"))), (gpus, allocated))
        waiting = re.findall(r"(\d+) jobs?, (\d+) tasks?", " ".join(self.texts(".lines .split")))
        self.assertEqual([sum(map(int, numbers)) for numbers in zip(*waiting, strict=True)], [3, 35 + 3])
        self.save_picture(f"{name}-overview")

        self.show("jobs", "1 to 4")
        progress = re.findall(r"(\d+) running", " ".join(self.column("Jobs", 7)))
        self.assertEqual(sum(map(int, progress)), running)
        self.save_picture(f"{name}-jobs")
        self.show("jobs?tab=queued", "1 to 2")
        self.show("jobs?tab=pending", "1 to 1")

        self.show("workers", f"{status['workers_ready']} of 30 ready")
        rows = list(zip(*(self.column("Workers", number) for number in (2, 3, 6)), strict=True))
        reachable = [usage.split(" of ") for state, usage, _ in rows if not state.startswith("Unreachable")]
        self.assertEqual([sum(map(int, numbers)) for numbers in zip(*reachable, strict=True)], [allocated, gpus])
        self.assertEqual(sum(int(tasks) for _, _, tasks in rows), active)
        self.save_picture(f"{name}-workers")

        self.show("gpus", f"{allocated} of {gpus} allocated" + (f", and {240 - gpus} offline" if gpus < 240 else ""))
        self.assertEqual((len(self.texts(".card")), len(self.texts(".card:not(.offline) .owner a"))), (240, allocated))
        self.save_picture(f"{name}-gpus")

        self.show("queues", "Active tasks")
        self.assertEqual([sum(map(int, self.column("Queues", number))) for number in (3, 4)], [3, active])
        self.save_picture(f"{name}-queues")

        self.show("cluster", "Cluster events")
        self.assertEqual(self.column("Controllers", 3).count("yes"), status["controllers_reachable"])
        self.assertEqual(["serves this page" in it for it in self.column("Controllers", 1)], [False, True, False])
        self.save_picture(f"{name}-cluster")

    def check_chart(self, name: str) -> None:
        """Checks each period of the chart against the history that was written."""
        self.show("", "Each step is the average")
        for button, minutes, step in [(2, 1440, "2 min"), (4, WEEK, "1 h"), (1, 60, "1 min"), (3, WEEK, "15 min")]:
            step_width = 1000 * (60 if step == "1 h" else int(step.split()[0])) / minutes
            self.page.click(f".periods button:nth-child({button})")
            self.page.sees(f"Each step is the average over {step}.")
            outline = self.page.run("document.querySelector('usage-chart path.held').getAttribute('d')")
            self.assertTrue(outline.startswith("M0.0 "), outline[:100])
            # The current step has no sample during its first seconds.
            self.assertGreaterEqual(max(map(float, re.findall(r"H([\d.]+)", outline))), 1000 - step_width)
            self.assertEqual(outline.count("Z"), 2 if minutes == WEEK else 1, "only the outage leaves a blank interval")
            # The newest minutes hold real samples, which weigh too much in one hour.
            if minutes > 60:
                loads = [past_load(minute) for minute in range(WEEK - minutes, WEEK) if minute not in OUTAGE]
                for shown, values in zip(self.texts(".readout b"), zip(*loads, strict=True), strict=True):
                    self.assertAlmostEqual(float(shown.removesuffix(" %")), sum(values) / len(values), delta=2)
        self.save_picture(f"{name}-week")

    def test_counts_agree_on_every_page_and_the_chart_opens_filled(self) -> None:
        self.restart_with_a_week_of_history()
        self.submit_load()
        # Controller 3 is the only one that has the whole week, so it must stay, and must not serve the page.
        if self.lab.json("status")["leader"] != 1:
            self.lab.drigs("cluster", "transfer-leader", "1")
        self.sign_in(self.lab.controllers[1])
        self.check_chart("healthy")
        self.check_counts("healthy", workers=30, running=36, recovering=0, allocated=232)

        self.lab.kill(next(it["name"] for it in self.lab.json("workers") if it["running"] == 1))
        self.lab.kill("controller-1")
        self.wait_for_tasks(running=35, recovering=1)
        self.page.reload()
        self.page.sees("Cluster events")
        self.check_counts("degraded", workers=29, running=35, recovering=1, allocated=224)
        self.assertEqual(self.column("Controllers", 4)[0], "–", "a dead controller has no lag")
        self.check_chart("degraded")
        self.assertEqual(self.page.complaints, [])
        joined = [it for it in self.lab.json("events", "--no-jobs", "-n", "1000") if it["event"] == "WORKER_JOINED"]
        self.assertEqual(len(joined), 30, "events from before the restart are listed once")


if __name__ == "__main__":
    unittest.main()
