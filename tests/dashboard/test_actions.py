"""The buttons that change jobs and workers, in the dashboard of a real cluster."""

from drigs_testing import wait_for
from lab_case import LabCase


class Actions(LabCase):
    def record_posts(self) -> None:
        self.page.run("""globalThis.posts = []; const send = fetch;
            globalThis.fetch = (path, options) => (options?.method === 'POST' && posts.push(path), send(path, options))""")

    def confirm(self, text: str) -> None:
        self.press(text, "main")
        self.page.click("dialog [type=submit]")

    def opened_job(self, original: str) -> str:
        return self.page.wait(f"/^Jobs \\/ (?!{original}$)(\\d+)$/.exec(document.querySelector('.crumbs').textContent)?.[1]")

    def test_requeue_asks_first_and_keeps_completed_tasks(self) -> None:
        job = self.finish("-a", "0-1", script='echo "{\\"n\\": 1}" >$DRIGS_RESULTS_FILE; exit $DRIGS_TASK_ID', state="FAILED")
        self.open(f"jobs/{job}")
        self.record_posts()
        self.press("Requeue")
        self.page.sees("This restarts 1 task that failed or was cancelled, and discards")
        self.press("Cancel", "dialog")
        self.page.wait("!document.querySelector('dialog')")
        self.assertEqual(self.page.run("posts"), [])
        self.confirm("Requeue")
        wait_for("the failed task to run again", lambda: [it["attempt"] for it in self.request(f"jobs/{job}/tasks")] == [1, 2])
        self.assertEqual(self.request(f"jobs/{job}/tasks")[0]["results"], {"n": "1"})

    def test_a_double_click_on_hold_holds(self) -> None:
        job = self.submit("--begin", "2099-01-01")
        self.open(f"jobs/{job}")
        self.record_posts()
        box = self.page.wait(f"{self.find('Hold')}?.getBoundingClientRect().toJSON()")
        point = (box["right"] - 8, box["top"] + 8)
        self.page.mouse_click(*point)
        self.page.mouse_click(*point)
        self.page.wait(f"!!{self.find('Release')}")
        self.page.mouse_click(*point, count=2)
        self.assertEqual(self.page.run("posts"), [f"v1/jobs/{job}/hold"])
        self.page.mouse_click(*point)
        self.page.sees(f"Job {job} is released.")

    def test_every_action_shows_a_lost_connection(self) -> None:
        waiting, held, failed = self.submit("--begin", "2099-01-01"), self.submit("--hold"), self.finish(script="exit 1", state="FAILED")
        self.block(*(f"*/{name}*" for name in ("cancel", "hold", "release", "requeue", "rerun", "drain", "logs?attempt=1&all")))
        for view, text, asks in [
            (f"jobs/{waiting}", "Hold", False),
            (f"jobs/{waiting}", "Cancel", True),
            (f"jobs/{held}", "Release", False),
            *((f"jobs/{failed}", text, True) for text in ("Requeue", "Rerun", "Resume")),
            ("workers", "Drain", True),
        ]:
            with self.subTest(text):
                self.open(view, self.lab.secret)
                (self.confirm if asks else self.press)(text)
                self.page.sees("failed. The controller did not answer. It may still take effect")
                self.page.wait(f"!!{self.find(text, 'main')}")
        self.open(f"jobs/{failed}")
        self.press("Download")
        self.page.sees(f"The download of job-{failed}.0.1.log failed.")

    def test_a_refusal_stays_until_it_is_dismissed(self) -> None:
        job = self.submit("--hold")
        self.open(f"jobs/{job}", self.bob)
        self.confirm("Cancel")
        self.page.sees(f"Cancel job {job} failed.")
        self.assertIn("ann", self.texts("#warning")[0])
        self.press("Dismiss")
        self.page.wait("document.getElementById('warning').hidden")

    def test_rerun_starts_afresh_and_resume_continues(self) -> None:
        job = self.finish(script="echo x >>runs; echo run $(wc -l <runs)")
        for text, output in {"Rerun": "run 1\n", "Resume": "run 2\n"}.items():
            self.open(f"jobs/{job}")
            self.confirm(text)
            self.lab.wait_for_state(self.opened_job(job), "COMPLETED")
            self.page.sees(output)

    def test_one_task_resumes_from_the_chosen_attempt(self) -> None:
        runs = f"{self.dir}/$DRIGS_TASK_ID"
        script = f"cat left; echo >>{runs}; echo left by task $DRIGS_TASK_ID in run $(wc -l <{runs}) >left; exit 1"
        job = self.finish("-a", "0-1", "--retry", 1, script=script, state="FAILED")
        self.open(f"jobs/{job}?task=1&attempt=1")
        self.confirm("Resume task")
        again = self.opened_job(job)
        self.addCleanup(self.lab.drigs, "cancel", again, check=False)
        self.page.run("location.hash += '?attempt=1'")
        self.page.sees("left by task 1 in run 1\n")

    def test_repeating_a_rerun_whose_answer_was_lost_makes_one_job(self) -> None:
        job = self.finish("-J", "once")
        self.open(f"jobs/{job}")
        self.page.call("Fetch.enable", patterns=[{"urlPattern": "*/rerun*", "requestStage": "Response"}])
        self.confirm("Rerun")
        wait_for("the answer", lambda: self.page.run("true") and self.page.paused)
        self.page.call("Fetch.failRequest", requestId=self.page.paused.pop(), errorReason="ConnectionReset")
        self.page.call("Fetch.disable")
        self.page.sees(f"Rerun job {job} failed.")
        self.confirm("Rerun")
        again = self.opened_job(job)
        self.assertEqual([it["job_id"] for it in self.request("jobs?name=once")], [again, job])
