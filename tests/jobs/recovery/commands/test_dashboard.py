"""A real browser shows the page of a job while a rank is killed, and the page of the report."""

import re
import shutil
import signal

import pytest

from resilient_run.commands.tools import main as resilient_command
from tests.jobs.recovery.harness import kill_at_once
from tests.support.incidents import incident_rows
from tests.support.waiting import wait_until

playwright = pytest.importorskip("playwright.sync_api")
CHROMIUM = shutil.which("chromium")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]

SCRIPT = """
import os, sys, time, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.005)
    loader = job.loader(torch.linspace(-1, 1, 640).view(-1, 4), 4, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1000):
        for x in loader:
            time.sleep(0.05)
            loss = (model(x) - 2).square().mean()
            loss.backward()
            job.log(loss=loss, lr=optimizer.param_groups[0]["lr"])
            optimizer.step()
            optimizer.zero_grad()
        must_end = torch.tensor(int(os.path.exists(sys.argv[1])))
        torch.distributed.all_reduce(must_end)
        if must_end:
            break

main()
"""


@pytest.fixture
def page():
    """Return a page of the browser. The test fails if the page has an error or uses the network."""
    with playwright.sync_playwright() as driver:
        offline = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        page = driver.chromium.launch(executable_path=CHROMIUM, args=[offline]).new_page()
        page.set_default_timeout(0)  # its limits are on the wall clock; that of the test remains
        errors, urls = [], []
        page.on("pageerror", lambda error: errors.append(error))
        page.on("request", lambda request: urls.append(request.url))
        yield page
    assert not errors
    assert urls and all(url.startswith(("http://127.0.0.1:", "file:")) for url in urls), urls


def wait_for_text(page, selector: str, text: str | re.Pattern[str]) -> None:
    wait_until(page.locator(selector, has_text=text).first.is_visible, f"{text} in {selector}")


def test_the_page_follows_a_recovery(page, launch, launcher, tmp_path, capsys):
    """To see the screenshots, run pytest with `-o tmp_path_retention_policy=all`."""
    end = tmp_path / "end"
    script = launcher.script(SCRIPT)
    job = launch("--dashboard=0", script=script, arguments=(str(end),), num_ranks=2)
    job.wait_until(lambda: "shown at" in job.output(), "the address of the page")
    page.goto(re.findall(r"shown at (\S+)", job.output())[0])
    wait_for_text(page, "#ranks", "Compute")
    wait_for_text(page, "#incidents", "No incident")
    wait_for_text(page, "#figures", re.compile(r"of 20,000Time left\d+ .*at .* a step"))
    kill_at_once(job, 1)
    wait_for_text(page, "#incidents .cause", "rank 1 died (SIGKILL)")
    job.wait_until(lambda: "recovered in" in job.output(), "the recovery has ended")
    assert resilient_command(["report", str(job.process.logs)]) == 0
    (incident,) = incident_rows(capsys.readouterr().out)  # its cost includes the repeated steps
    wait_for_text(page, "#incidents .cost", incident.cost)
    wait_for_text(page, "#incidents .remedy", "new process")
    wait_for_text(page, "#machines td", page.inner_text("#incidents .machine"))
    wait_for_text(page, "#pace .flag", "1")
    page.click("#incidents summary")
    wait_for_text(page, "#incidents .legend", "communicate")
    row = page.text_content("#incident-1")
    wait_for_text(page, "#copies", "Memory")
    wait_for_text(page, "#ranks", "Compute")
    page.screenshot(path=tmp_path / "desktop.png", full_page=True)
    page.set_viewport_size({"width": 360, "height": 740})
    page.screenshot(path=tmp_path / "phone.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth") == 360
    end.touch()
    assert job.wait().code == 0

    report = tmp_path / "report.html"
    assert resilient_command(["report", "--html", str(report), str(job.process.logs)]) == 0
    page.goto(report.as_uri())
    wait_for_text(page, "#state", "Finished")
    assert page.text_content("#incident-1") == row
    last_point = page.inner_text("#curve-0 output")
    page.focus("#curve-0 svg")
    page.keyboard.press("Home")
    assert page.inner_text("#curve-0 output") != last_point


def test_the_page_shows_the_whole_training_after_a_pause(page, launch, launcher, tmp_path):
    end = tmp_path / "end"
    script, logs = launcher.script(SCRIPT), f"--log-dir={tmp_path / 'all'}"

    def start():
        options = "--dashboard=0", logs, f"--checkpoint-dir={tmp_path / 'state'}"
        job = launch(*options, script=script, arguments=(str(end),), num_ranks=1)
        job.wait_until(lambda: "shown at" in job.output(), "the address of the page")
        page.goto(re.findall(r"shown at (\S+)", job.output())[0])
        return job

    first = start()
    wait_for_text(page, "#curve-0 output", re.compile(r"at step \d\d"))
    first.signal(signal.SIGTERM)
    assert first.wait().code == 75
    second = start()
    wait_for_text(page, "#about", "paused for")
    wait_for_text(page, "#pace .legend", "pause")
    wait_for_text(page, "#figures", re.compile(r"Incidents0Time lost0 ms.*100\.0 %"))
    wait_for_text(page, "#curve-1 output", "at step")
    assert page.locator("#curves h2").all_inner_texts() == ["loss", "lr"]
    for drawing in "#curve-0 svg", "#curve-1 svg":
        assert " at step 0 to " in page.get_attribute(drawing, "aria-label")
    page.screenshot(path=tmp_path / "paused.png", full_page=True)
    end.touch()
    assert second.wait().code == 0


def test_the_page_shows_the_step_of_the_ranks_while_steps_are_repeated(
    page, launch, launcher, tmp_path
):
    """The only rank dies in step 35. Its replacement repeats the steps from 20 on, and pauses."""
    end = tmp_path / "end"
    pause = """
            while job.generation and job.step == 25 and not os.path.exists(sys.argv[1]):
                time.sleep(0.05)
            loss = """
    script = launcher.script(SCRIPT.replace("\n            loss = ", pause))
    options = "--dashboard=0", "--memory-checkpoint-every=20", "--inject=kill:rank=0,step=35"
    job = launch(*options, script=script, arguments=(str(end),), num_ranks=1)
    job.wait_until(lambda: "recovered in" in job.output(), "the recovery has ended")
    page.goto(re.findall(r"shown at (\S+)", job.output())[0])
    figures = re.compile("^Steps25of 40,000.*the last at step 35.*with repeated steps")
    wait_for_text(page, "#figures", figures)
    end.touch()
    assert job.wait().code == 0
