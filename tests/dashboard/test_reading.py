"""Finding jobs, and reading their reasons, output and files, in the dashboard of a real cluster."""

import tarfile

from lab_case import LabCase

OUTPUT = "document.querySelector('job-output pre')?.textContent"


class Reading(LabCase):
    def search(self, text: str) -> None:
        self.page.press("/")
        self.page.wait("document.activeElement.type === 'search'")
        self.page.type(text)
        self.page.press("Enter")

    def test_search_finds_commands_and_sweep_values_of_finished_jobs(self) -> None:
        self.finish("-J", "swept", "--sweep", "lr=0.01,0.1")
        self.finish("-J", "plain", script="echo needle")
        self.open("jobs")
        for text, name in {"lr=0.01": "swept", "NEEDLE": "plain"}.items():
            self.search(text)
            self.page.wait(f"[...document.querySelectorAll('main .row')].map((it) => it.textContent).join() === '{name}'")

    def test_an_infeasible_job_behind_500_others_is_found_and_pages_lead_both_ways(self) -> None:
        self.submit("-J", "too-large", "-G", 99)
        self.request("batches?user=many", {"jobs": [{"spec": {"execution": {"entrypoint": "true"}, "begin": "2099-01-01"}}] * 500})
        self.addCleanup(self.lab.drigs, "cancel", *(it["job_id"] for it in self.request("jobs?user=many&limit=500&spec=false")))
        self.open("")
        self.press("1 job cannot run on any worker")
        self.page.sees("too-large")
        self.assertEqual(self.texts("main .row"), ["too-large"])

        self.open("jobs?user=many")
        self.press("Older")
        self.page.sees("101 to 200")
        second = self.texts("main td:first-child")
        self.press("Older")
        self.page.sees("201 to 300")
        self.open(self.page.run("location.hash.slice(2)"))
        self.press("Newer")
        self.page.sees("101 to 200")
        self.assertEqual(self.texts("main td:first-child"), second)

    def test_a_failed_sweep_opens_on_a_failed_task(self) -> None:
        job = self.finish("--sweep", "code=0,3", script="echo exits with $code; exit $code", state="FAILED")
        self.open(f"jobs/{job}")
        self.page.wait(f"{OUTPUT} === 'exits with 3\\n'")

    def test_a_partly_running_sweep_says_why_its_tasks_wait_and_can_be_held(self) -> None:
        job = self.submit("-a", "0-2", "--max-running", 1, script="sleep 600")
        self.lab.wait_for_state(job, "RUNNING")
        self.open(f"jobs/{job}")
        self.page.sees("2 tasks not started: array at its limit of running tasks")
        self.press("Task 2")
        self.page.sees("Task 2: array at its limit of running tasks")
        self.press("Hold")
        self.page.sees("Task 2: on hold")

    def test_a_reservation_names_its_worker(self) -> None:
        self.lab.drigs("reservation", "create", "demo", "--workers", "worker-1", "--users", "ann", "--from", "2099-01-01", "--for", "1h")
        self.addCleanup(self.lab.drigs, "reservation", "delete", "demo")
        self.open("queues")
        self.page.sees("demo: worker-1 for ann")

    def test_all_of_a_long_output_can_be_read_and_downloaded(self) -> None:
        job = self.finish(script="seq 70000; printf end")
        whole = "".join(f"{number}\n" for number in range(1, 70_001)) + "end"
        self.open(f"jobs/{job}")
        self.page.sees("Earlier output is not shown.")
        self.assertEqual(self.download("Download", f"job-{job}.0.1.log").read_text(), whole)
        self.press("Show from the start")
        self.page.sees("More output follows.")
        self.assertNotIn("End of output", self.texts("job-output .tools")[0])
        self.press("Show more")
        self.page.sees("End of output")
        self.assertTrue(self.page.run(OUTPUT) == whole + "\n")

    def test_output_that_arrives_in_pieces_is_shown_once(self) -> None:
        steps = [r"one\ntw", r"o \303", r"\251\n\router 1\n\rinner 1\033[A", r"\router 2\n\rinner 2\033[A", r"\n\ndone\n"]
        shown = ["one\ntw", "one\ntwo \ufffd", *(f"one\ntwo é\nouter {it}" for it in ("1\ninner 1", "2\ninner 2", "2\ninner 2\ndone\n"))]
        script = "".join(f"until [ -e {self.dir}/{at} ]; do sleep 0.05; done; printf '{it}'; " for at, it in enumerate(steps))
        job = self.submit(script=script)
        self.open(f"jobs/{job}")
        for at, text in enumerate(shown):
            (self.dir / str(at)).touch()
            self.page.wait(f"{OUTPUT} === {text!r}")
        self.page.sees("End of output")
        self.assertNotIn("Earlier output", self.texts("job-output")[0])

    def test_a_line_longer_than_a_page_loses_nothing(self) -> None:
        job = self.finish(script="yes é | head -n 300000 | tr -d '\\n'")
        self.open(f"jobs/{job}")
        self.page.sees("End of output")
        self.assertTrue(self.page.run(OUTPUT).replace("\n", "") == "é" * 300_000)

    def test_the_files_of_each_attempt_are_listed_and_downloaded(self) -> None:
        script = f"echo >>{self.dir}/runs; mkdir out; wc -l <{self.dir}/runs >'out/<b> #1 & more.txt'; exit 1"
        job = self.finish("--retry", 1, script=script, state="FAILED")
        self.open(f"jobs/{job}")
        for attempt in (1, 2):
            files = f'[aria-label="Output files of attempt {attempt}"]'
            self.assertEqual(self.download("out/<b> #1 & more.txt", "_b_ #1 & more.txt", files).read_text(), f"{attempt}\n")
        with tarfile.open(self.download("Download the directory", f"job-{job}.0.1.tar")) as archive:
            self.assertEqual(archive.extractfile("out/<b> #1 & more.txt").read(), b"1\n")
        command = self.texts(".attempt code")[0]
        self.lab.drigs(*command.split()[1:], token=self.ann, cwd=self.dir)
        self.assertEqual((self.dir / "DIR/out/<b> #1 & more.txt").read_text(), "1\n")

    def test_many_files_of_a_running_job_are_listed_on_request(self) -> None:
        job = self.submit(script="for i in $(seq 150); do echo $i >file-$i; done; echo written; sleep 600")
        self.open(f"jobs/{job}")
        self.page.wait(f"{OUTPUT} === 'written\\n'")
        self.press("List the files so far")
        self.page.wait("document.querySelectorAll('.files a').length === 150")
        self.assertEqual(self.download("file-99", "file-99").read_text(), "99\n")

    def test_a_list_of_files_that_is_cut_says_so(self) -> None:
        job = self.finish("--artifacts", "out", script="mkdir out; for i in $(seq 150); do echo $i >out/$i; done")
        self.open(f"jobs/{job}")
        self.page.sees("Only the first files are listed.")
        self.page.sees("Only 100 are listed.")
        self.press("List all files")
        self.page.wait("document.querySelectorAll('.files a').length === 300")
        with tarfile.open(self.download("Download all", f"job-{job}.tar")) as archive:
            self.assertEqual(archive.extractfile("out/150").read(), b"150\n")
