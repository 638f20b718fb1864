"""Chromium without access to any other host."""

import contextlib
import os
import shutil

import pytest

webdriver = pytest.importorskip("selenium.webdriver")
ui = pytest.importorskip("selenium.webdriver.support.ui")

FLAGS = (
    "headless", "disable-gpu", "disable-quic", "no-first-run", "disable-background-networking",
    "disable-component-update", "disable-sync", "disable-dev-shm-usage", "no-proxy-server",
    "host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "window-size=1440,1100",
)  # fmt: skip


def start_browser(profile):
    binary, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if not binary or not driver:
        pytest.skip("needs chromium and chromedriver: apt-get install chromium chromium-driver")
    options = webdriver.ChromeOptions()
    options.binary_location = binary
    for flag in (*FLAGS, f"user-data-dir={profile}", *(["no-sandbox"] if os.geteuid() == 0 else [])):
        options.add_argument(f"--{flag}")
    return webdriver.Chrome(options, webdriver.ChromeService(driver))


@contextlib.contextmanager
def checked_browser(profile):
    """Fails at the end if a script has raised an error or violated a security policy."""
    with start_browser(profile) as browser:
        yield browser
        assert [
            it
            for it in browser.get_log("browser")
            if it["source"] in ("javascript", "security") and it["level"] == "SEVERE"
        ] == []


def find(browser, selector):
    return browser.find_element("css selector", selector)


def wait_text(browser, selector, text, meanwhile=lambda: None):
    # Harmless pages are collapsed, and the parts of an array's name are separate boxes.
    kind = "textContent" if selector in ("#bouncing", "#maps") else "innerText"

    def is_shown(_):
        meanwhile()
        return text in browser.execute_script(
            f"return document.querySelector(arguments[0])?.{kind} ?? ''", selector
        )

    ui.WebDriverWait(browser, 60, 0.2).until(is_shown, f"{selector} does not show {text!r}")
