"""Signing in and out, and staying live, in the dashboard of a real cluster."""

import signal
import subprocess

from drigs_testing import DRIGS
from lab_case import LabCase


class Sessions(LabCase):
    def new_tab(self, window: bool = False) -> str:
        first = self.page.session
        target = self.page.new_tab(window)
        self.addCleanup(self.page.call, "Target.closeTarget", targetId=target)
        self.addCleanup(setattr, self.page, "session", first)
        return self.page.session

    def assert_is_gone(self, text: str) -> None:
        kept = self.page.run("document.documentElement.outerHTML + location.href + JSON.stringify([sessionStorage, localStorage])")
        self.assertNotIn(text, kept)

    def test_a_user_sees_their_name_and_their_own_jobs(self) -> None:
        self.submit("--hold", "-J", "of-ann")
        self.submit("--hold", "-J", "of-bob", token=self.bob)
        self.open("")
        self.page.sees("ann user")
        self.press("Sign out")
        self.sign_in(self.bob)
        self.page.sees("bob user")
        self.press("My jobs")
        self.page.wait("!!document.querySelector('[aria-label=Jobs]')")
        self.assertEqual(self.texts("main .row"), ["of-bob"])

    def test_signing_out_leaves_nothing_in_any_tab(self) -> None:
        job = self.finish(script="echo private-$((6 * 7))")
        tabs = [self.page.session, self.new_tab()]
        for self.page.session in tabs:
            self.open(f"jobs/{job}")
            self.page.sees("private-42")
        self.press("Sign out")
        for self.page.session in tabs:
            self.page.sees("Enter your access token")
            for text in ("private-42", self.ann, f"jobs/{job}"):
                self.assert_is_gone(text)
        self.sign_in(self.bob)
        self.page.run(f"location.hash = '#/jobs/{job}'")
        self.page.sees("belongs to ann")
        self.assert_is_gone("private-42")

    def test_back_does_not_return_to_the_previous_users_page(self) -> None:
        job = self.finish(script="echo private-$((6 * 7))")
        self.open(f"jobs/{job}")
        self.page.sees("private-42")
        self.page.call("Page.navigate", url=f"{self.url}/?again")
        self.page.wait("location.search === '?again'")
        self.press("Sign out")
        self.sign_in(self.bob)
        self.page.back()
        self.page.sees("bob user")
        self.assert_is_gone("private-42")

    def test_a_revoked_token_takes_its_output_off_the_screen(self) -> None:
        token = self.lab.drigs("token", "create", "--user", "ann", "--name", "laptop").stdout.strip()
        job = self.finish(script="echo private-$((6 * 7))")
        self.open(f"jobs/{job}", token)
        self.page.sees("private-42")
        self.lab.drigs("token", "delete", "laptop")
        self.page.sees("Your token was revoked or has expired.")
        self.assert_is_gone("private-42")
        self.sign_in(self.bob)
        self.page.sees("belongs to ann")
        self.assert_is_gone("private-42")

    def test_signing_out_of_the_commands_dashboard_forgets_its_key(self) -> None:
        process = self.lab.spawn(DRIGS, "dashboard", "--no-browser", token=self.ann, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.page.open(process.stdout.readline().strip())
        self.page.sees("ann user")
        self.press("Sign out")
        self.page.sees("Open the whole address that `drigs dashboard` printed.")
        self.assert_is_gone("drigs-dashboard-key")

    def test_ten_windows_and_two_hidden_tabs_stay_live(self) -> None:
        """freenet/freenet-core#5213, rome-os/rome#146, vercel-labs/lat.md#160"""
        gate = self.dir / "gate"
        job = self.submit(script=f"echo first; until [ -e {gate} ]; do sleep 0.1; done; echo second-$((6 * 7)); sleep 600")
        tabs = []
        for number in range(12):
            tabs.append(self.new_tab(window=number < 10))
            self.open(f"jobs/{job}")
            self.page.sees("first\n")
        hidden = [self.page.run("document.hidden") for self.page.session in tabs]
        self.assertEqual(hidden.count(False), 10)
        gate.touch()
        for self.page.session in tabs:
            self.page.sees("second-42")
        self.press("Cancel", "main")
        self.press("Cancel the job")
        for self.page.session in tabs:
            self.page.wait("document.querySelector('h1 .badge').textContent === 'Cancelled' && !!document.querySelector('.lamp.on')")

    def test_a_page_whose_reads_fail_or_hang_says_that_it_is_not_live(self) -> None:
        job = self.submit("-J", "watched", script="echo first; sleep 600")
        self.open(f"jobs/{job}")
        self.page.sees("Live")
        self.block("*/v1/jobs/*")
        self.page.sees("This page is not live.")
        self.page.sees("Not live. The controller did not answer.")
        self.assertEqual((self.texts("h1"), self.texts("#link a")), (["watched Running"], ["Not live"]))
        self.block()
        self.page.wait("document.getElementById('notice').hidden")
        self.page.sees("Live")
        self.assertEqual(self.texts("job-output pre"), ["first\n"])

        self.page.call("Fetch.enable", patterns=[{"urlPattern": "*/explain"}])
        self.addCleanup(self.page.call, "Fetch.disable")
        self.submit("--hold")
        self.page.sees("This page is not live. It is waiting for the controller. Last update: ")

    def test_output_says_that_its_worker_is_silent_and_then_loses_nothing(self) -> None:
        gate = self.dir / "gate"
        job = self.submit(script=f"echo first; until [ -e {gate} ]; do sleep 0.1; done; seq 100; sleep 600")
        self.open(f"jobs/{job}")
        self.page.wait("document.querySelector('job-output pre')?.textContent === 'first\\n'")
        self.lab.kill("worker-1", signal.SIGSTOP)
        try:
            gate.touch()
            self.page.sees("Not live. The task's worker does not answer.")
        finally:
            self.lab.kill("worker-1", signal.SIGCONT)
        self.page.sees("\n100\n")
        self.assertEqual(self.texts("job-output pre")[0].split(), ["first", *map(str, range(1, 101))])
