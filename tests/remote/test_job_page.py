"""The dashboard's links to artifacts and services, in Chromium against a real cluster."""

import sys

from cluster import ClusterTest
from drigs_testing import ROOT, wait_for

sys.path.append(str(ROOT / "tests/dashboard"))
from browser import Browser


class JobPage(ClusterTest):
    options = {"controllers": 1}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.ann = cls.cluster.token("ann")
        cls.browser = Browser()
        cls.addClassCleanup(cls.browser.close)

    def tearDown(self):
        self.assertEqual(self.browser.complaints, [])

    def open_job(self, job, token):
        self.browser.call("Page.navigate", url=f"{self.cluster.controllers[0].url}/#/jobs/{job}")
        self.addCleanup(self.browser.call, "Page.navigate", url="about:blank")
        self.addCleanup(self.browser.run, "sessionStorage.clear()")
        self.browser.wait("document.activeElement?.type === 'password'")
        self.browser.type(token)
        self.browser.press("Enter")

    def test_artifact_downloads_with_the_token(self):
        script = "mkdir out; echo weights $DRIGS_TASK_ID >'out/model #1 & more.txt'; touch 'out/<b>bold'"
        job = self.cluster.submit("--array", "4-5", "--artifacts", "out", "--", "sh", "-c", script, token=self.ann)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.browser.call("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(self.cluster.cwd))
        self.open_job(f"{job}?task=5", self.ann)
        self.browser.sees("out/<b>bold")
        self.browser.click("a[download^=model]")
        saved = self.cluster.cwd / "model #1 & more.txt"
        self.assertEqual(wait_for("the download", lambda: saved.exists() and saved.read_text()), "weights 5\n")

        self.browser.sees(f"drigs cp {job}.5:. DIR")
        self.cluster.drigs("cp", f"{job}.5:.", "all", token=self.ann)
        self.assertEqual((self.cluster.cwd / "all/out" / saved.name).read_text(), "weights 5\n")

    def test_a_completed_job_shows_that_it_ran_without_its_directory(self) -> None:
        cwd = self.cluster.cwd / "<b>dir"
        cwd.mkdir()
        job = self.cluster.submit("--", "true", token=self.ann, cwd=cwd)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.open_job(job, self.ann)
        self.browser.sees(f"because the worker does not have your `{cwd}`")

    def test_the_output_files_of_a_job_without_artifacts_are_shown(self) -> None:
        (self.cluster.cwd / "code").touch()
        job = self.cluster.submit("--files", "code", "--", "sh", "-c", "echo weights >model", token=self.ann)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.open_job(job, self.ann)
        self.browser.wait(r"/Attempt 1: 1 file .* on worker-1 until /.test(document.body.innerText)")
        self.browser.sees(f"drigs cp --attempt 1 {job}:. DIR")

    def test_the_age_of_the_stored_checkpoint_is_shown(self):
        job = self.cluster.submit("--checkpoint-sync", "--", "sh", "-c", "echo >$DRIGS_CHECKPOINT_DIR/step-1", token=self.ann)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.open_job(job, self.ann)
        self.browser.wait(r"/Stored .*\d\d:\d\d.*\(.+\)/.test(document.body.innerText)")

    def test_other_user_sees_the_job_but_no_artifacts(self):
        job = self.cluster.submit("--artifacts", "out", "--", "touch", "out", token=self.ann)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.open_job(job, self.cluster.token("bob"))
        self.browser.sees("belongs to ann")
        self.browser.sees("Job file")
        self.assertEqual(self.browser.run("document.querySelectorAll('table a[download]').length"), 0)

    def test_service_link_signs_in_and_opens_a_tab(self):
        (self.cluster.cwd / "index.html").write_text("<title>Served by the job</title>")
        server = ["--service", "site", "--port", 8080, "--", "python3", "-m", "http.server", 8080]
        job = self.cluster.submit("--files", "index.html", *server, token=self.ann)
        self.cluster.wait_for_state(job, "RUNNING")
        self.open_job(job, self.ann)
        self.browser.sees("1 of 1 running task")
        self.browser.call("Runtime.evaluate", expression="document.querySelector('a.service').click()", userGesture=True)

        def service_tabs():
            return [tab for tab in self.browser.call("Target.getTargets")["targetInfos"] if tab["title"] == "Served by the job"]

        [tab] = wait_for("the service's tab", service_tabs)
        # The dashboard does not draw while its tab is hidden.
        self.addCleanup(self.browser.call, "Page.bringToFront")
        self.assertFalse(tab["url"].startswith(self.cluster.controllers[0].url + "/"))
        self.assertFalse(tab["canAccessOpener"])
