"""Real JupyterLab on an isolated worker, used from Chromium through `drigs port-forward`."""

import os
import sys
from unittest import mock

from cluster import ClusterTest
from drigs_testing import ROOT, VENV, wait_for
from tunnels import Forward

sys.path.append(str(ROOT / "tests/dashboard"))
from browser import Browser


class JupyterLab(ClusterTest):
    options = {"tls": True, "controllers": 1}

    def test_a_cell_runs_in_the_job(self):
        cluster, home = self.cluster, self.cluster.workers[0].dir
        offline = ["--LabApp.news_url=None", "--LabApp.extension_manager=readonly"]
        offline += ["--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate"]
        lab = [VENV / "bin/python", "-m", "jupyterlab", "--allow-root", "--no-browser", "--port=8888", "--IdentityProvider.token=test"]
        job = cluster.submit("--chdir", home, "-e", f"HOME={home}", "--", *lab, *offline, "--expose-app-in-browser")
        cluster.wait_for_output(job, "is running at")
        forward = Forward(cluster, job, 8888)
        no_dbus = {f"DBUS_{bus}_BUS_ADDRESS": f"unix:path={cluster.dir}/no-dbus" for bus in ("SYSTEM", "SESSION")}
        with mock.patch.dict(os.environ, {**cluster.base_env, "HOME": str(cluster.cwd), **no_dbus}, clear=True):
            browser = Browser()
        self.addCleanup(browser.close)

        def element(selector):
            script = f"document.querySelector({selector!r})"
            wait_for(selector, lambda: browser.run(f"!!{script}"))
            return script

        browser.size(1400, 900)
        # JupyterLab finds the current notebook through focus events, which a headless page does not get by default.
        browser.call("Emulation.setFocusEmulationEnabled", enabled=True)
        browser.call("Page.navigate", url=f"http://127.0.0.1:{forward.port}/lab?token=test")
        browser.run(element('.jp-LauncherCard[data-category="Notebook"]') + ".click()")
        element(".jp-Notebook .cm-content")
        notebook = "jupyterapp.shell.currentWidget"
        wait_for("the kernel to start", lambda: browser.run(f"{notebook}?.sessionContext?.kernelDisplayStatus") == "idle")
        source = "import os; print('job', os.environ['DRIGS_JOB_ID'], 6 * 7)"
        browser.run(f"{notebook}.content.activeCell.model.sharedModel.setSource({source!r})")
        browser.run("jupyterapp.commands.execute('notebook:run-cell')")
        output = element(".jp-OutputArea-output")
        self.assertEqual(wait_for("the cell's output", lambda: browser.run(f"{output}.innerText.trim()")), f"job {job} 42")
