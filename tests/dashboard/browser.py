"""Chromium without a window, driven over a pair of pipes with the DevTools protocol."""

import base64
import fcntl
import json
import os
import select
import shutil
import signal
import tempfile
from pathlib import Path

from drigs_testing import TIMEOUT, wait_for

NAMES = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")


def find():
    return next(filter(None, map(shutil.which, NAMES)), None)


class Browser:
    """One browser. Commands go to the tab that `session` names."""

    def __init__(self):
        self.home = tempfile.mkdtemp(prefix="drigs-dashboard-")
        (theirs_in, commands), (answers, theirs_out) = os.pipe(), os.pipe()
        self.commands, self.answers = commands, answers
        # The browser reads from 3 and writes to 4: both are made from numbers that these can not overwrite.
        ends = [fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, 10) for end in (theirs_in, theirs_out)]
        log = os.path.join(self.home, "log")
        flags = ["--headless=new", "--remote-debugging-pipe", f"--user-data-dir={self.home}", "--no-first-run", "--disable-gpu", "--disable-dev-shm-usage",
                 "--disable-background-networking", "--disable-component-update", "--disable-sync", "--hide-scrollbars"]
        if os.getuid() == 0:
            flags.append("--no-sandbox")
        self.pid = os.posix_spawn(find(), ["chromium", *flags, "about:blank"], os.environ, setpgroup=0, file_actions=[
            (os.POSIX_SPAWN_DUP2, ends[0], 3), (os.POSIX_SPAWN_DUP2, ends[1], 4),
            (os.POSIX_SPAWN_OPEN, 1, log, os.O_CREAT | os.O_WRONLY, 0o600), (os.POSIX_SPAWN_DUP2, 1, 2)])
        for end in (theirs_in, theirs_out, *ends):
            os.close(end)
        self.buffer, self.number, self.session = b"", 0, None
        self.complaints, self.navigations, self.paused = [], 0, []
        target = next(it for it in self.call("Target.getTargets")["targetInfos"] if it["type"] == "page")
        self.attach(target["targetId"])

    def attach(self, target):
        self.session = None
        self.session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    def new_tab(self, window=False):
        """Switches to a new tab, and returns its target."""
        target = self.call("Target.createTarget", url="about:blank", newWindow=window)["targetId"]
        self.attach(target)
        return target

    def call(self, method, **params):
        self.number += 1
        message = {"id": self.number, "method": method, "params": params}
        if self.session:
            message["sessionId"] = self.session
        os.write(self.commands, json.dumps(message).encode() + b"\0")
        while True:
            answer = self.read()
            if answer.get("id") == self.number:
                if "error" in answer:
                    raise RuntimeError(f"{method}: {answer['error']['message']}")
                return answer["result"]

    def read(self):
        while b"\0" not in self.buffer:
            if not select.select([self.answers], [], [], TIMEOUT)[0]:
                raise TimeoutError(f"the browser is silent; its log: {Path(self.home, 'log').read_text()[-2000:]}")
            piece = os.read(self.answers, 1 << 20)
            if not piece:
                raise EOFError(f"the browser is gone; its log: {Path(self.home, 'log').read_text()[-2000:]}")
            self.buffer += piece
        message, self.buffer = self.buffer.split(b"\0", 1)
        message = json.loads(message)
        self.note(message)
        return message

    def note(self, message):
        """Keeps what the page did wrong: exceptions, and what its own rules forbade."""
        params = message.get("params", {})
        if message.get("method") == "Page.frameNavigated":
            self.navigations += 1
        elif message.get("method") == "Fetch.requestPaused":
            self.paused.append(params["requestId"])
        elif message.get("method") == "Runtime.exceptionThrown":
            details = params["exceptionDetails"]
            self.complaints.append(details.get("exception", {}).get("description", details["text"]))
        elif message.get("method") == "Log.entryAdded" and params["entry"]["source"] in ("security", "violation", "javascript"):
            self.complaints.append(params["entry"]["text"])

    def run(self, script):
        """What an expression of JavaScript comes to."""
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in answer:
            raise RuntimeError(answer["exceptionDetails"]["exception"].get("description"))
        return answer["result"].get("value")

    def wait(self, script):
        """Until the expression is true; what it came to. The page may load again meanwhile, as after signing in."""
        what = lambda: f"{script}\nThe page says:\n{self.run('document.body.innerText')[:3000]}"

        def value():
            try:
                return self.run(f"document.readyState !== 'loading' && ({script})")
            except RuntimeError as error:
                if not str(error).startswith("Runtime.evaluate"):
                    raise
                return None

        return wait_for(what, value, interval=0.03)

    def sees(self, text):
        return self.wait(f"document.body?.innerText.includes({json.dumps(text)})")

    def open(self, url):
        self.call("Page.navigate", url="about:blank")
        self.call("Page.navigate", url=url)
        self.wait("document.readyState === 'complete' && !!document.querySelector('main h1')")

    def back(self):
        """Goes back one page. A script that is sent during the navigation can fail, so this waits for its end."""
        history = self.call("Page.getNavigationHistory")
        before = self.navigations
        self.call("Page.navigateToHistoryEntry", entryId=history["entries"][history["currentIndex"] - 1]["id"])
        while self.navigations == before:
            self.read()

    def reload(self):
        """Returns once the new page has replaced the old one, which may show the same text."""
        before = self.navigations
        self.call("Page.reload")
        while self.navigations == before:
            self.read()

    def size(self, width, height):
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def scheme(self, name):
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": name}])

    def press(self, key):
        text = {"Enter": "\r"}.get(key, key if len(key) == 1 else "")
        code = {"Enter": 13, "Escape": 27, "Tab": 9}.get(key, 0)
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, text=text, windowsVirtualKeyCode=code)
        self.call("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    def type(self, text):
        self.call("Input.insertText", text=text)

    def click(self, selector):
        """Presses the first such element that is there, as soon as it is."""
        self.wait(f"(() => {{ const it = document.querySelector({json.dumps(selector)}); it?.click(); return !!it; }})()")

    def mouse_click(self, x, y, count=1):
        """`count` is 2 for the second half of a double click."""
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=count)

    def shoot(self, path, full=False):
        picture = self.call("Page.captureScreenshot", format="png", captureBeyondViewport=full)
        Path(path).write_bytes(base64.b64decode(picture["data"]))

    def close(self):
        self.session = None
        try:
            self.call("Browser.close")
        except (EOFError, TimeoutError, BrokenPipeError):
            os.killpg(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        os.close(self.commands)
        os.close(self.answers)
        shutil.rmtree(self.home, ignore_errors=True)
