"""The dashboard in a browser, against a controller that is all talk."""

import unittest

import browser
import fake
from drigs_testing import reserved_address

VIEWS = ["", "jobs", "jobs?tab=all", "jobs/9998", "jobs/10000", "workers", "gpus", "queues", "cluster", "services", "datasets", "results?jobs=9,18"]


@unittest.skipUnless(browser.find(), "Chromium is missing (apt-get install chromium): the dashboard is not tested")
class Page(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.page = browser.Browser()
        cls.addClassCleanup(cls.page.close)

    def setUp(self):
        # One test restarts the server on its port.
        self.server = fake.Server(int(self.enterContext(reserved_address()).split(":")[1]))
        self.addCleanup(self.server.close)
        self.cluster = self.server.cluster
        self.page.complaints.clear()
        self.page.size(1600, 1000)
        self.open("")

    def tearDown(self):
        self.assertEqual(self.page.complaints, [])

    def open(self, view):
        self.page.open(f"{self.server.url}#/{view}")

    def test_every_view_fits_every_width(self):
        for view in VIEWS:
            self.open(view)
            for width in (360, 800, 1600):
                with self.subTest(view=view, width=width):
                    self.page.size(width, 900)
                    self.assertLessEqual(self.page.run("document.documentElement.scrollWidth"), width)

    def test_a_page_that_was_left_is_live_after_back(self):
        running = next(job["job_id"] for job in self.cluster.jobs if job["status"] == "RUNNING")
        self.open(f"jobs/{running}")
        self.page.sees("still at it")
        self.page.call("Page.navigate", url="about:blank")
        self.page.wait("location.href === 'about:blank'")
        self.cluster.change(applied=4321)
        self.page.back()
        self.page.sees("still at it, entry 4322")

    def test_a_new_leader_is_seen_without_a_reload(self):
        self.page.sees("Leader: controller 1")
        self.page.run("globalThis.isSamePage = true")
        self.cluster.change(leader=None)
        self.page.sees("The cluster has no leader.")
        self.cluster.change(leader=3, term=5)
        self.page.sees("Leader: controller 3")
        self.assertFalse(self.page.run("document.body.innerText.includes('The cluster has no leader.')"))
        self.page.run("location.hash = '#/cluster'")
        self.page.sees("Controller 3 in term 5")
        self.page.sees("No leader")
        self.assertTrue(self.page.run("globalThis.isSamePage"))

    def test_a_controller_that_went_away_is_missed_and_found_again(self):
        port = self.server.server_port
        self.server.close()
        self.page.sees("This controller is unreachable.")
        self.page.sees("Waiting jobs by reason")
        self.server = fake.Server(port, self.cluster)
        self.addCleanup(self.server.close)
        self.page.sees("Leader: controller 1")

    def test_ten_thousand_jobs_are_read_a_page_at_a_time(self):
        self.open("jobs?tab=all")
        seen = 0
        while self.page.wait("document.querySelectorAll('main tbody tr').length") and seen < 300:
            self.page.sees(f"{seen + 1} to {seen + 100}")
            first = self.page.run("document.querySelector('main tbody tr').innerText")
            self.assertTrue(first.startswith(str(10_000 - seen)), first)
            self.page.press("n")
            seen += 100
        self.page.sees("301 to 400")
        self.page.press("p")
        self.page.sees("201 to 300")

    def test_what_users_write_stays_text(self):
        self.open("jobs?search=img")
        self.page.sees(fake.HOSTILE)
        self.page.press("j")
        self.page.press("Enter")
        self.page.sees("<b>not bold</b>")
        self.assertEqual(self.page.run("document.querySelectorAll('main img, main b').length"), 0)
        self.assertIn("Job 9990", self.page.run("document.title"))

    def test_jobs_are_found_by_what_is_typed(self):
        self.page.press("/")
        self.page.wait("document.activeElement.type === 'search'")
        self.page.type("user:ada queue:night train")
        self.page.press("Enter")
        self.page.wait("location.hash === '#/jobs?tab=all&user=ada&queue=night&search=train'")
        self.page.press("/")
        self.page.type("9998")
        self.page.press("Enter")
        self.page.wait("location.hash === '#/jobs/9998'")

    def test_late_results_do_not_replace_the_next_search(self):
        self.open("jobs")
        self.page.run(
            """const field = document.querySelector('input[type=search]');
            field.value = 'nothing user:ada'; field.form.requestSubmit(); field.focus(); field.value = '9998'"""
        )
        self.page.sees("No matching jobs.")
        self.assertEqual(self.page.run("document.activeElement.value"), "9998")

    def test_keys_lead_through_the_list_and_back(self):
        self.page.press("2")
        self.page.wait("document.querySelectorAll('main tbody tr').length > 2")
        for _ in range(3):
            self.page.press("j")
        self.page.press("k")
        self.page.press("Enter")
        self.page.wait("location.hash === '#/jobs/9999'")
        self.page.wait("document.querySelector('.crumbs')")
        self.page.press("Escape")
        self.page.wait("location.hash.startsWith('#/jobs?') || location.hash === '#/jobs'")
        self.page.press("?")
        self.page.wait("document.querySelector('dialog[open]')")
        self.page.press("Escape")
        self.page.wait("!document.querySelector('dialog')")

    def test_focus_stays_where_it_was_when_jobs_come(self):
        self.open("jobs")
        self.page.press("j")
        self.page.press("j")
        focused = self.page.run("document.activeElement.hash")
        newest = {**self.cluster.jobs[0], "job_id": "10001", "name": "the-newest"}
        self.cluster.jobs.insert(0, newest)
        self.cluster.change()
        self.page.sees("the-newest")
        self.assertEqual(self.page.run("document.activeElement.hash"), focused)

    def test_output_comes_as_it_is_printed(self):
        self.open("jobs/9998")
        self.page.sees("Loading the tokenizer")
        self.page.sees("\n  step      0  loss")
        self.page.wait("(() => { const it = document.querySelector('job-output pre'); return it.scrollTop > 0 && it.scrollHeight - it.scrollTop - it.clientHeight < 8; })()")
        self.cluster.change(applied=4321)
        self.page.sees("still at it, entry 4322")

    def test_a_job_is_cancelled_only_after_a_yes(self):
        self.open("jobs/9998")
        self.page.click("main button.danger")
        self.page.sees("Cancel job 9998?")
        self.page.press("Escape")
        self.page.wait("!document.querySelector('dialog')")
        self.assertEqual(self.cluster.acts, [])
        self.page.click("main button.danger")
        self.page.click("dialog button.danger")
        self.page.wait("document.querySelector('h1 .badge').innerText === 'Cancelled'")
        self.assertEqual(self.cluster.acts, ["/v1/jobs/9998/cancel"])

    def test_why_a_job_waits_is_told(self):
        self.open("jobs/10000")
        self.page.sees("hopper-1 and hopper-2 have one free")
        self.page.sees("3 jobs are ahead in the queue.")
        self.page.sees("Estimated start, based on time limits and earlier run times: ")

    def test_a_token_is_asked_for_and_kept_for_the_tab(self):
        self.cluster.change(token="secret")
        self.page.reload()
        self.page.sees("Enter your access token")
        self.page.type("wrong")
        self.page.press("Enter")
        self.page.sees("Invalid token")
        self.page.type("secret")
        self.page.press("Enter")
        self.page.sees("Waiting jobs by reason")
        self.page.reload()
        self.page.sees("Waiting jobs by reason")

    def test_gpus_of_a_drained_worker_are_not_free(self):
        for gpu in self.cluster.gpus:
            if gpu["worker"] == "desk":
                gpu.update(held_by=[], available_memory_bytes=gpu["total_memory_bytes"], used_memory_bytes=0)
        self.cluster.change()
        # The page reads GPUs and workers in separate requests, so it could show the new worker with the old GPUs.
        self.page.wait("""!document.querySelector('.tank.held[title*=" of desk,"]')""")
        self.cluster.workers[3].update(condition="DRAINED")
        self.cluster.change()
        self.page.sees("desk, drained")
        told = self.page.run("[...document.querySelectorAll('.tank.closed')].map((it) => it.title).filter((it) => it.includes(' of desk,'))")
        self.assertEqual(len(told), 2)
        for title in told:
            self.assertTrue(title.endswith("unavailable while its worker is drained"), title)
        self.open("gpus?worker=desk")
        self.page.sees("Unavailable")

    def test_a_program_outside_drigs_is_named_as_text(self):
        self.open("gpus")
        self.page.sees(f"ada's {fake.HOSTILE} since")

    def test_worker_states_have_their_standard_names(self):
        for state, name in {"UNREACHABLE": "unreachable", "UNHEALTHY": "unhealthy"}.items():
            self.cluster.workers[3].update(condition=state)
            self.cluster.change()
            self.page.sees(f"desk, {name}")

    def test_the_overview_shows_the_problems_of_the_cluster_as_text(self):
        self.cluster.problems = [
            {"kind": "backup", "machine": "desk", "cause": "backup failed: <b>full</b>", "remedy": "free space", "controller": None},
            {"kind": "of a later version", "machine": None, "cause": "it is late", "remedy": "wait", "controller": None},
        ]
        self.cluster.change()
        self.page.sees("desk: backup failed: <b>full</b>: free space")
        self.page.sees("It is late: wait")

    def test_how_many_controllers_may_be_lost(self):
        members = self.cluster.members()["members"]
        says = {1: "Only one controller votes", 2: "Both voting controllers are needed", 3: "A quorum needs 2 of the 3"}
        for voters, text in says.items():
            with self.subTest(voters=voters):
                known = members[:voters] + [{**member, "role": "LEARNER"} for member in members[voters:]]
                self.cluster.members = lambda: {**type(self.cluster).members(self.cluster), "members": known}
                self.open("cluster")
                self.page.sees(text)

    def test_the_chart_shows_what_its_history_lacks(self) -> None:
        self.page.sees("13 of 26 GPUs allocated")
        self.page.sees("Nothing was recorded in the blank intervals. The history of controller 3 is unavailable.")
        self.assertEqual(self.page.run("document.querySelector('usage-chart path.held').getAttribute('d')").count("Z"), 2)
        self.assertNotIn("GPU utilization", self.page.run("document.querySelector('.readout').innerText"))

    def test_every_tab_is_in_sight_on_a_phone(self) -> None:
        self.page.size(390, 800)
        self.open("jobs")
        self.assertLessEqual(max(self.page.run("[...document.querySelectorAll('nav a')].map((it) => it.getBoundingClientRect().right)")), 370)

    def test_an_unreachable_worker_has_one_heartbeat_age(self) -> None:
        self.cluster.workers[4].update(reason="no heartbeat for 17m48s", last_heartbeat=fake.stamp(480))
        self.open("workers")
        row = self.page.run("document.querySelector('tr:has(.unreachable)').innerText")
        self.assertIn("17m48s", row)
        self.assertNotIn("ago", row)

    def test_a_machine_has_one_row_for_its_controller_and_worker(self) -> None:
        cluster = self.cluster.members()
        cluster["members"][1]["address"] = "[fd00::2]:7070"
        workers = {name: {"name": name, "ip_address": ip, "condition": "READY"} for name, ip in [("ctl1", "10.0.0.1"), ("b", "fd00::2"), ("c", "10.0.0.4")]}
        self.cluster.responses["/v1/cluster"] = {**cluster, "workers": workers}
        self.open("cluster")
        rows = self.page.run("[...document.querySelectorAll('[aria-label=Machines] tbody tr')].map((it) => it.innerText)")
        expected = ["10.0.0.1 Controller 1 ctl1 Ready", "fd00::2 Controller 2 b Ready", "ctl3 Controller 3 –", "10.0.0.4 c Ready"]
        self.assertEqual([" ".join(row.split()) for row in rows], expected)

    def test_what_is_not_there_is_said(self):
        self.open("jobs/777777")
        self.page.sees("there is no job 777777")


if __name__ == "__main__":
    unittest.main()
