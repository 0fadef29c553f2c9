"""Real JupyterLab and Gradio as services, started with the commands in docs/guide/services.md and used from Chromium."""

import json
import os
import re
import secrets
import shlex
import sys
from unittest import mock

from cluster import ClusterTest
from drigs_testing import ROOT, VENV, wait_for
from test_services import wait_until_ready

sys.path.append(str(ROOT / "tests/dashboard"))
from browser import Browser

GRADIO_APP = """
import gradio
gradio.Interface(lambda text: f"reversed: {text[::-1]}", "text", "text", flagging_mode="never").launch()
"""
JUPYTER_CONFIG = {
    "ServerApp": {"allow_root": True},
    "LabApp": {
        "expose_app_in_browser": True,
        "extension_manager": "readonly",
        "news_url": None,
        "check_for_updates_class": "jupyterlab.NeverCheckForUpdate",
    },
}


def documented_arguments(service: str) -> list[str]:
    """Returns the arguments of the manual's `drigs submit` for a service, without its package and GPU."""
    manual = (ROOT / "docs/guide/services.md").read_text().replace("\\\n", "")
    [arguments] = re.findall(rf"^drigs submit --with \w+ (?:-G 1 )?(--service {service} .*)", manual, re.M)
    return shlex.split(arguments)


class WebApps(ClusterTest):
    options = {"controllers": 1}

    def setUp(self) -> None:
        self.token, self.home = self.cluster.token("ann"), self.cluster.workers[0].dir

    def submit(self, service: str, *flags: str) -> int:
        place = ["--chdir", self.home, "-e", f"HOME={self.home}", "-e", f"PATH={VENV}/bin:/usr/bin:/bin"]
        return self.cluster.submit(*place, *flags, *documented_arguments(service), token=self.token)

    def open(self, service: str) -> Browser:
        """Opens a service as the dashboard does."""
        cluster = self.cluster
        no_dbus = {f"DBUS_{bus}_BUS_ADDRESS": f"unix:path={cluster.dir}/no-dbus" for bus in ("SYSTEM", "SESSION")}
        with mock.patch.dict(os.environ, {**cluster.base_env, "HOME": str(cluster.cwd), **no_dbus}, clear=True):
            browser = Browser()
        self.addCleanup(browser.close)
        browser.size(1400, 900)
        browser.call("Emulation.setFocusEmulationEnabled", enabled=True)
        browser.call("Page.navigate", url=cluster.controllers[0].url)
        browser.sees("Sign in")
        request = json.dumps({"method": "POST", "headers": {"Authorization": f"Bearer {self.token}"}})
        session = browser.run(f"fetch('/v1/services/ann/{service}/session', {request}).then(it => it.json())")
        browser.call("Page.navigate", url=session["url"])
        return browser

    def test_two_jupyterlabs_share_a_worker_and_print_no_token(self) -> None:
        cluster, password = self.cluster, secrets.token_hex(8)
        (self.home / ".jupyter").mkdir()
        (self.home / ".jupyter/jupyter_config.json").write_text(json.dumps(JUPYTER_CONFIG))
        cluster.drigs("secret", "set", "JUPYTER_TOKEN", input=password, token=self.token)
        job, other = self.submit("lab"), self.submit("lab")
        wait_until_ready(cluster, "lab", 2)
        cluster.drigs("cancel", other)
        cluster.wait_for_state(other, "CANCELLED")

        browser = self.open("lab")
        browser.wait("!!document.querySelector('#password_input')")
        browser.run(f"document.querySelector('#password_input').value = '{password}'")
        browser.click("#login_submit")
        browser.click('.jp-LauncherCard[data-category="Notebook"]')
        notebook = "jupyterapp.shell.currentWidget"
        browser.wait(f"{notebook}?.sessionContext?.kernelDisplayStatus === 'idle' && !!{notebook}.content.activeCell")
        source = "import os; print('job', os.environ['DRIGS_JOB_ID'], 6 * 7)"
        browser.run(f"{notebook}.content.activeCell.model.sharedModel.setSource({source!r})")
        browser.run("jupyterapp.commands.execute('notebook:run-cell')")
        self.assertEqual(browser.wait("document.querySelector('.jp-OutputArea-output')?.innerText.trim()"), f"job {job} 42")

        output = cluster.drigs("logs", job).stdout
        self.assertIn("is running at", output)
        self.assertNotIn(password, output)
        self.assertNotRegex(output, r"token=\w")

    def test_gradio_answers_a_form(self) -> None:
        (self.home / "app.py").write_text(GRADIO_APP)
        self.submit("demo", "-e", "GRADIO_ANALYTICS_ENABLED=False")
        wait_until_ready(self.cluster, "demo")
        browser = self.open("demo")
        browser.wait("!!document.querySelector('textarea')")
        browser.run("document.querySelector('textarea').focus()")
        browser.type("drigs")
        browser.click("button.primary")
        answer = "[...document.querySelectorAll('textarea')].at(-1).value"
        self.assertEqual(wait_for("the answer", lambda: browser.run(answer)), "reversed: sgird")
