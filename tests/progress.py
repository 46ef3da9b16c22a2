"""The pytest plugin of bin/test: a line of progress now and then instead of a dot a test, and failures as they happen."""

import time

import pytest

EVERY_S = 15.0


class Progress:
    def __init__(self, session: pytest.Session, terminal: pytest.TerminalReporter) -> None:
        self._session = session
        self._terminal = terminal
        self._num_done = 0
        self._started_at = time.monotonic()
        self._printed_at = self._started_at

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self):
        category, _letter, word = yield
        return category, "", word

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._terminal.write_line(f"FAILED {report.nodeid}", red=True)
        if report.when != "teardown":
            return
        self._num_done += 1
        now = time.monotonic()
        total = self._session.testscollected
        if now - self._printed_at >= EVERY_S or self._num_done == total:
            self._printed_at = now
            minutes, seconds = divmod(int(now - self._started_at), 60)
            counts = f"{self._num_done} of {total} tests, {self._session.testsfailed} failed"
            self._terminal.write_line(f"{minutes:2}:{seconds:02}  {counts}  {report.fspath}")
            self._terminal.flush()


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    terminal = config.pluginmanager.get_plugin("terminalreporter")
    if terminal and config.get_verbosity() <= 0 and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Progress(session, terminal))
