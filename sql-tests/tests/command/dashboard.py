"""The dashboard in headless Chromium. MANIAC_SCREENSHOTS names a directory for screenshots."""

import base64
import contextlib
import json
import os
import pathlib
import urllib.request

from cases import case, run_case
from following import catch_up, create
from harness import connect, duckdb, maniac, value
from monitored import (
    BEARER,
    LAKE,
    TOKEN,
    background,
    dashboard,
    free_port,
    is_listening,
    request,
    served_cluster,
    serving,
    shop,
    token_file,
)
from polling import eventually

# A name that would become an element if it were not escaped.
MARKUP = "<i>x</i>"
# These are WebDriver's codes for keys.
TAB = "\ue004"
ENTER = "\ue007"
ARGUMENTS = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update --disable-sync"


class Browser:
    """A session of the W3C WebDriver protocol."""

    def __init__(self, driver):
        arguments = ARGUMENTS.split()
        if os.geteuid() == 0:
            arguments.append("--no-sandbox")
        capabilities = {"alwaysMatch": {"goog:chromeOptions": {"args": arguments}}}
        self.url = f"{driver}/session"
        session = self.call("", capabilities=capabilities)
        self.url += "/" + session["sessionId"]

    def call(self, path, method="POST", **body):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        command = urllib.request.Request(self.url + path, json.dumps(body).encode(), method=method)
        with opener.open(command) as response:
            return json.load(response)["value"]

    def evaluate(self, expression):
        return self.call("/execute/sync", script=f"return {expression}", args=[])

    def devtools(self, command, **parameters):
        return self.call("/goog/cdp/execute", cmd=command, params=parameters)

    def shows(self, section, *texts):
        """Waits until the section with this ID is visible, and contains all the texts."""
        content = f"document.querySelector('#{section}:not([hidden])')?.innerText ?? ''"
        eventually(lambda: all(text in self.evaluate(content) for text in texts))

    def press(self, key):
        actions = [{"type": kind, "value": key} for kind in ("keyDown", "keyUp")]
        self.call("/actions", actions=[{"type": "key", "id": "keyboard", "actions": actions}])

    def focused(self):
        return self.evaluate("document.activeElement.dataset.key ?? document.activeElement.id")

    def activate(self, key):
        """Reaches a control with the Tab key, and presses Enter."""

        def tab_reaches_control():
            self.press(TAB)
            return self.focused() == key

        eventually(tab_reaches_control)
        self.press(ENTER)

    def look(self, name, width, scheme):
        """Checks the page at a width and with a colour scheme, and returns its background."""
        self.devtools(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=600,
            deviceScaleFactor=1,
            mobile=False,
        )
        self.devtools(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": scheme}],
        )
        eventually(lambda: self.evaluate("document.documentElement.dataset.theme") == scheme)
        assert self.evaluate("document.documentElement.scrollWidth") <= width, (
            "the page scrolls sideways"
        )
        if directory := os.environ.get("MANIAC_SCREENSHOTS"):
            clip = {
                "x": 0,
                "y": 0,
                "width": width,
                "height": self.evaluate("document.body.scrollHeight"),
                "scale": 1,
            }
            screenshot = self.devtools(
                "Page.captureScreenshot", clip=clip, captureBeyondViewport=True
            )
            path = pathlib.Path(directory, f"{name}-{width}-{scheme}.png")
            path.write_bytes(base64.b64decode(screenshot["data"]))
        return self.evaluate("getComputedStyle(document.body).backgroundColor")


@contextlib.contextmanager
def chromium():
    port = free_port()
    with background("chromedriver", f"--port={port}"):
        eventually(lambda: is_listening(f"http://127.0.0.1:{port}/status"))
        browser = Browser(f"http://127.0.0.1:{port}")
        try:
            yield browser
        finally:
            browser.call("", method="DELETE")


def mirrors_and_history(browser):
    """The page shows a DuckDB session's mirrors and their store, and escapes all names."""
    db = shop()
    db.executescript(f"""SELECT maniac_remote('file://{os.getcwd()}/backup'); CREATE TABLE "{MARKUP}"(x);
        SELECT maniac_branch_create('dev'); INSERT INTO t SELECT value + 10, value, 'v' FROM json_each('{list(range(100))}');
        SELECT maniac_branch_create('feature/a'); SELECT maniac_migration_start('index', 'CREATE INDEX i ON t(n)')""")
    dev = connect("shop.maniac?vfs=maniac&branch=dev")
    dev.execute(f"""INSERT INTO "{MARKUP}" VALUES ('{MARKUP} on dev')""")
    version = value(dev, "SELECT maniac_head()")
    run = duckdb(f"""{LAKE}; CALL maniac_attach('shop.maniac', schema := '{MARKUP}', on_mismatch := 'error');
        CALL maniac_attach('shop.maniac', schema := 'shop', lake := 'lake', tiered := true, flush_interval := '1 hour', hot_for := '1 hour'); CALL maniac_flush('shop')""")
    url = dashboard(run, f", token_file := '{token_file()}'")

    browser.call("/url", url=url.replace("//", f"//user:{TOKEN}@"))
    browser.shows("health", "Healthy")
    browser.shows("mirrors", MARKUP, "Streaming")
    browser.shows("tiers", "warm", "101")
    browser.shows("migrations", "index", "ReadyForCutover")
    browser.shows("bucket", "/backup")
    browser.shows("branches", "dev", "feature/a")

    # The keyboard leads from a branch to the changes of a version.
    browser.activate("branch dev")
    browser.shows("versions", "of dev", MARKUP)
    browser.activate(f"version {version}")
    browser.shows("changes", "INSERT", f"{MARKUP} on dev")

    # The open page shows a mirror's failure, and its lag.
    db.execute(f"INSERT INTO t VALUES (2, '{MARKUP}', '')")
    browser.shows("problems", f"cannot hold the value '{MARKUP}'", "What to do")
    first_mirror = "document.querySelector('#mirrors article').innerText"
    eventually(lambda: "max lag 0 ms" not in browser.evaluate(first_mirror))
    assert browser.focused() == f"version {version}", "updates keep the focus"

    # No name has become an element, and nothing was loaded from another origin.
    assert browser.evaluate("document.querySelectorAll('i').length") == 0
    requested = browser.evaluate(
        "performance.getEntriesByType('resource').map((entry) => new URL(entry.name).origin)"
    )
    assert set(requested) == {url}, requested
    assert browser.look("mirrors", 1200, "light") != browser.look("mirrors", 360, "dark")

    run("CALL maniac_dashboard(stop := true)")
    browser.shows("health", "does not answer")


def service_without_token(browser):
    """Without a token, the page shows the cluster but no rows. Its theme can be switched."""
    with serving(served_cluster()) as url:
        browser.call("/url", url=url)
        browser.shows("cluster", "leader", "this node")
        browser.activate("version 2")
        browser.shows("changes", "only with a token")

        dark = browser.look("service", 1200, "dark")
        browser.activate("theme")
        assert browser.evaluate("getComputedStyle(document.body).backgroundColor") != dark


def finding_a_mistake(browser):
    """The timeline leads from a mass deletion to the command that reverts it."""
    db = create()
    db.executescript(
        f"CREATE TABLE sessions(id INTEGER PRIMARY KEY); INSERT INTO t SELECT value, 0 FROM json_each('{list(range(5000))}')"
    )
    maniac("follow", "app.db", "--once")
    with serving('[[database]]\nfile = "app.db"', f'token_file = "{token_file()}"') as url:
        eventually(lambda: request(f"{url}/healthz", headers=BEARER).status == 200)
        for n in range(60):
            db.executescript(
                f"UPDATE t SET v = {n} WHERE id = {n % 10}; INSERT INTO sessions VALUES ({n}); DELETE FROM sessions WHERE id < {n - 5}"
            )
            catch_up()
            if n == 40:
                db.execute("DELETE FROM t WHERE id BETWEEN 5 AND 4004")
                version = catch_up()

        browser.call("/url", url=url.replace("//", f"//user:{TOKEN}@"))
        browser.shows("timeline", "sessions", "4,000")
        heights = sorted(
            browser.evaluate(
                "[...document.querySelectorAll('.lane .bad')].map((bar) => bar.height.baseVal.value)"
            )
        )
        assert heights[-1] > 5 * heights[-2], "the mass delete stands out"

        browser.activate(f"delete from t {version}")
        browser.shows("changes", f"maniac revert {os.getcwd()}/app.db {version}", "--apply")
        browser.activate('row t {"id":5}')
        browser.shows("row", "DELETE", '{"v":35}', "INSERT")
        assert browser.look("timeline", 1200, "light") != browser.look("timeline", 360, "dark")


@case
def the_dashboard_works_in_chromium():
    """All three scenarios share one browser."""
    with chromium() as browser:
        mirrors_and_history(browser)
        service_without_token(browser)
        finding_a_mistake(browser)


run_case(globals())
