"""The dashboard of a real cluster: `drigs lab` on this machine, whose leader is killed while the page looks on."""

import re
import signal
import unittest
import urllib.request

import browser
import drigs_testing
from drigs_testing import DRIGS, ROOT


@unittest.skipUnless(browser.find(), "Chromium is missing (apt-get install chromium): the dashboard is not tested")
@unittest.skipUnless(DRIGS.exists(), f"{DRIGS} is missing (cargo build): the dashboard of a real cluster is not tested")
class Lab(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.lab = drigs_testing.Lab()
        cls.addClassCleanup(cls.lab.close)
        cls.page = browser.Browser()
        cls.addClassCleanup(cls.page.close)

    def signal(self, controller, number):
        self.lab.kill(f"controller-{controller['id']}", number)

    def open(self, controller, view):
        self.page.complaints.clear()
        self.page.call("Page.navigate", url=f"http://{controller['http']}/#/{view}")
        self.page.wait("document.querySelector('main h1') || document.querySelector('dialog')")
        if self.page.run("!!document.querySelector('dialog')"):
            self.page.type(self.lab.secret)
            self.page.press("Enter")
        self.page.wait("!!document.querySelector('main h1')")

    def test_a_job_is_watched_while_controllers_die(self):
        job = self.lab.submit("-G", "1", "--", "sh", "-c", "for i in $(seq 1000); do echo tick $i; sleep 0.2; done")
        leads = self.lab.json("cluster", "status")["leader"]
        leader, here, third = sorted(self.lab.controllers, key=lambda it: it["id"] != leads)
        self.open(here, f"jobs/{job}")
        self.page.sees("tick 3\n")
        self.page.sees(f"Leader: controller {leads}")
        self.page.run("globalThis.isSamePage = true")

        self.signal(leader, signal.SIGKILL)
        # Any controller can be the leader, and later tests open the last one in this list.
        self.lab.controllers.remove(leader)
        self.page.wait(f"/Leader: controller (?!{leads})\\d/.test(document.getElementById('link').innerText)")
        last = self.page.run("document.querySelector('job-output pre').innerText.length")
        self.page.wait(f"document.querySelector('job-output pre').innerText.length > {last}")

        self.signal(third, signal.SIGSTOP)
        try:
            self.page.sees("The cluster has no leader.")
        finally:
            self.signal(third, signal.SIGCONT)
        self.page.wait("/Leader: controller \\d/.test(document.getElementById('link').innerText)")

        self.page.click("main button.danger")
        self.page.click("dialog button.danger")
        self.page.wait("document.querySelector('h1 .badge').innerText === 'Cancelled'")
        self.assertTrue(self.page.run("globalThis.isSamePage"))
        self.assertEqual(self.page.complaints, [])

    def test_progress_bars_of_all_ranks_are_live(self) -> None:
        script = 'echo start; i=0; while [ $i -lt 1000 ]; do i=$((i+1)); printf "\\rstep $i" >&2; sleep 0.2; done'
        job = self.lab.submit("-G", "2", "--backend", "distributed", "--", "sh", "-c", script)
        self.addCleanup(self.lab.drigs, "cancel", job)
        self.open(self.lab.controllers[-1], f"jobs/{job}")
        output = "document.querySelector('job-output pre')?.innerText"
        self.page.wait(rf"/start\n\[0\] step \d\d+\n\[1\] step \d\d+$/.test({output})")
        self.page.run(f"location.hash = '#/jobs/{job}?rank=1'")
        self.page.wait(rf"/start\nstep \d+$/.test({output})")
        self.assertEqual(self.lab.state(job), "RUNNING")
        self.assertEqual(self.page.complaints, [])

    def test_the_job_page_plots_what_a_job_used(self) -> None:
        job = self.lab.submit("--nodes", "2", "--", "sleep", "600")
        self.open(self.lab.controllers[-1], f"jobs/{job}")
        self.page.sees("one line for each of 2 nodes")
        lines = "[...document.querySelectorAll('.metrics path')].filter((it) => it.getBBox().width > 0).length"
        self.page.wait(f"{lines} === 4")
        self.lab.drigs("cancel", job)
        self.page.wait("document.querySelector('h1 .badge').innerText === 'Cancelled'")
        self.page.wait(f"{lines} === 4")
        self.assertRegex(self.page.run("document.querySelector('.metrics').innerText"), r"Memory [\d.]+ [KM]iB at peak")
        self.assertEqual(self.page.complaints, [])

    def test_a_retried_job_has_a_timeline_and_its_output_ends(self) -> None:
        job = self.lab.submit("-G", "1", "--retry", "1", "--setup", "sleep 0.1", "--", "sh", "-c", "echo hi; sleep 0.1; exit 3")
        self.lab.wait_for_state(job, "FAILED")
        self.open(self.lab.controllers[-1], f"jobs/{job}")
        self.page.wait("/Attempt 1 on worker.*Exit code 3.*setup.*command.*Attempt 2/.test(document.querySelector('.timeline')?.textContent)")
        self.page.sees("End of output")
        self.assertEqual(self.page.complaints, [])

    def test_a_script_is_shown_by_its_path(self) -> None:
        for number, interpreter in enumerate(["/bin/sh", "/bin/bash -e", "/usr/bin/env python3"]):
            script = self.lab.dir / f"script-{number}"
            script.write_text(f"#!{interpreter}\nexit\n")
            job = self.lab.submit("--hold", script, "a b")
            self.open(self.lab.controllers[-1], f"jobs/{job}")
            self.page.sees(f"\n{script} 'a b'\n")

    def test_machines_services_and_datasets_are_listed(self) -> None:
        self.lab.drigs("dataset", "create", "wiki", "--shared", "--command", "echo '<b>'")
        self.lab.submit("--hold", "--service", "chat", "--", "true")
        for view, text in {"datasets": "/wiki@1\ncommand: echo '<b>'", "services": "/chat\n", "cluster": "127.0.0.1\nController 1"}.items():
            self.open(self.lab.controllers[-1], view)
            self.page.sees(text)
        self.assertIn("worker-1", self.page.run("document.querySelector('[aria-label=Machines] tbody tr').innerText"))

    def test_figures_name_their_units_and_dates_show_their_time(self) -> None:
        job = self.lab.submit("--begin", "2099-01-04T11:37", "--", "true")
        for view, text in {f"jobs/{job}": "11:37", "queues": "Waiting jobs", "": "VRAM allocated"}.items():
            self.open(self.lab.controllers[-1], view)
            self.page.sees(text)
        self.page.wait("/^\\d+ tasks?$/.test(document.querySelector('#nav .note')?.textContent)")
        # The chart starts at its left edge, with the controllers' history from before the tab was opened.
        self.page.wait("document.querySelector('usage-chart path.held')?.getAttribute('d').startsWith('M0.0 ')")

    def test_every_view_knows_what_controllers_answer(self):
        self.lab.submit("-a", "0-2", "--hold", "--", "true")
        for view, text in {"": "Waiting jobs by reason", "jobs": "on hold", "workers": "worker-1", "gpus": "T4", "queues": "default", "cluster": "serves this page"}.items():
            with self.subTest(view=view):
                self.open(self.lab.controllers[-1], view)
                self.page.sees(text)
                self.assertNotRegex(self.page.run("document.body.innerText"), r"undefined|NaN|null|\[object|Invalid")
                self.assertEqual(self.page.complaints, [])

    def test_the_job_file_on_the_page_can_be_submitted(self):
        script = "set -e\n# a comment: with {braces}\n  echo 'indented' \"quoted\"\n"
        job = self.lab.submit("-G", "1", "-t", "1h", "--env", "EMPTY=", "--env", "NUMBER=007", "--", "sh", "-c", script, "yes", "- no", "1.5", "")
        self.open(self.lab.controllers[-1], f"jobs/{job}")
        self.page.sees(f"Jobs / {job}")
        file = self.lab.dir / "again.yaml"
        file.write_text(self.page.run("document.querySelector('pre.spec').textContent"))
        again = self.lab.submit(file)
        spec = lambda id: self.lab.json("inspect", id)["spec"]
        self.assertEqual(spec(again), spec(job))

    def test_alerts_and_panels_ask_for_metrics_that_are_there(self):
        request = urllib.request.Request(f"http://{self.lab.controllers[-1]['http']}/metrics", headers={"Authorization": f"Bearer {self.lab.secret}"})
        with urllib.request.urlopen(request, timeout=drigs_testing.TIMEOUT) as answer:
            there = set(re.findall(r"^# TYPE (\w+)", answer.read().decode(), re.M))
        # These are only there where a driver tells them.
        there |= {f"drigs_gpu_{name}" for name in re.findall(r'\bgauge\(\s*"(\w+)"', (ROOT / "src/controller/monitoring/metrics.rs").read_text())}
        asked = "".join((ROOT / "deploy" / file).read_text() for file in ("prometheus/drigs.rules.yml", "grafana/drigs.json"))
        names = {re.sub("_(total|bucket)$", "", name) if name not in there else name for name in re.findall(r"\bdrigs_\w+", asked)}
        self.assertLessEqual(names, there)


if __name__ == "__main__":
    unittest.main()
