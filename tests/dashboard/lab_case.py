"""The base class of tests in which users work in the dashboard of a real cluster."""

import json
import tempfile
import unittest
import urllib.request
from pathlib import Path
from typing import Any

import browser
from drigs_testing import DRIGS, TIMEOUT, Lab, wait_for


@unittest.skipUnless(browser.find(), "Chromium is missing (apt-get install chromium): the dashboard is not tested")
@unittest.skipUnless(DRIGS.exists(), f"{DRIGS} is missing (cargo build): the dashboard of a real cluster is not tested")
class LabCase(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.lab = cls.enterClassContext(Lab("--controllers", 1, "--workers", 1, "--cpus", 8))
        cls.url = cls.lab.url
        cls.ann, cls.bob = cls.lab.token("ann"), cls.lab.token("bob")
        cls.page = browser.Browser()
        cls.addClassCleanup(cls.page.close)
        cls.page.size(1500, 1100)

    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.dir / "code").touch()
        self.page.complaints.clear()

    def tearDown(self) -> None:
        self.assertEqual(self.page.complaints, [])

    def submit(self, *args: object, script: str = "true", token: str | None = None) -> str:
        token = token or self.ann
        job = str(self.lab.submit("--files", "code", *args, "--", "sh", "-c", script, token=token, cwd=self.dir))
        self.addCleanup(self.lab.drigs, "cancel", job, check=False)
        return job

    def finish(self, *args: object, script: str = "true", state: str = "COMPLETED") -> str:
        job = self.submit(*args, script=script)
        self.lab.wait_for_state(job, state)
        return job

    def request(self, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.lab.url}/v1/{path}", data, {"Authorization": f"Bearer {self.lab.secret}"})
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return json.load(response)

    def open(self, view: str, token: str | None = None) -> None:
        """Loads a view as ann, or with `token`."""
        self.page.call("Page.navigate", url=f"{self.url}/icon.svg")
        self.page.wait("location.pathname === '/icon.svg'")
        self.page.run(f"sessionStorage.clear(); sessionStorage.setItem('drigs-token', {json.dumps(token or self.ann)})")
        self.page.call("Page.navigate", url=f"{self.url}/#/{view}")
        self.page.wait("!!document.querySelector('main h1')")

    def sign_in(self, token: str) -> None:
        self.page.wait("document.activeElement?.type === 'password'")
        self.page.type(token)
        self.page.press("Enter")
        self.page.wait("!!document.querySelector('main h1')")

    def find(self, text: str, within: str = "body") -> str:
        """Returns an expression for the enabled button or link with this text."""
        enabled = f"document.querySelectorAll('{within} :is(a, button):not([aria-disabled=true])')"
        return f"[...{enabled}].find((it) => it.textContent === {json.dumps(text)})"

    def press(self, text: str, within: str = "body") -> None:
        self.page.wait(f"((it) => (it?.click(), !!it))({self.find(text, within)})")

    def texts(self, selector: str) -> list[str]:
        return self.page.run(f"[...document.querySelectorAll({json.dumps(selector)})].map((it) => it.textContent)")

    def block(self, *patterns: str) -> None:
        """Fails the requests to these addresses, and no others."""
        self.page.call("Network.enable")
        self.page.call("Network.setBlockedURLs", urls=patterns)
        self.addCleanup(self.page.call, "Network.setBlockedURLs", urls=[])

    def download(self, text: str, name: str, within: str = "main") -> Path:
        directory = Path(tempfile.mkdtemp(dir=self.dir))
        self.page.call("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(directory))
        self.press(text, within)
        wait_for(f"the download of {name}", lambda: [it.name for it in directory.iterdir()] == [name])
        return directory / name
