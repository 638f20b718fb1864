"""A worker's part in the race check.  Without `dsm run`, the ranks print the report and set the status."""

import contextlib
import os

from dsm._native import check, lib
from dsm.base.settings import settings
from dsm.errors import DSMError, UsageError
from dsm.protocol.wire.races import RaceReport, ReportRaces
from dsm.system import race_report
from dsm.worker.runtime.attachment import Attachment

#: Other ranks learn of a failure only after this wait.
_FAILED_TIMEOUT_S = 2.0


def start_check(attachment: Attachment) -> None:
    """Start sampling in a rank.  Raise `UsageError` if this process asks for a check that its cluster lacks.

    Pools and task engines order their processes in ways that dsm cannot see, so these are not sampled.
    """
    if lib.dsm_worker_checks_races():
        is_rank = attachment.is_main and not (attachment.is_guest or attachment.attached.shares_rank)
        if is_rank and (attachment.job_size or 0) > 1:
            from dsm.worker.runtime.sampler import AccessSampler  # other jobs start faster

            attachment.sampler = AccessSampler(attachment.session, attachment.rank, attachment.node_id)
    elif settings.check_races:
        raise UsageError(
            "cannot attach with DSM_CHECK_RACES: the cluster does not check for races. Start its first node "
            "with --check-races or the same variable"
        )


def report_races(attachment: Attachment, failed: bool) -> None:
    """Have this node's last accesses checked, because the program is ending or closing its node."""
    if not lib.dsm_worker_checks_races():
        return
    node_timeout_s = _FAILED_TIMEOUT_S if failed else settings.page_timeout
    if attachment.sampler:
        attachment.sampler.stop(node_timeout_s)
    if attachment.session.lost or _leaves_report(attachment):
        return
    request = ReportRaces(attachment.rank, attachment.job_size or 1, node_timeout_s)
    timeout_s = race_report.answer_timeout_s(node_timeout_s)
    try:
        report, _ = attachment.session.call(request, RaceReport, timeout_s=timeout_s)
    except DSMError, TimeoutError:
        report = race_report.unanswered()
    if race_report.has_failed(report):
        check(lib.dsm_fail_at_exit(race_report.RACE_STATUS), "set the exit status")
    text = "".join(f"dsm: {message}\n" for message in race_report.messages(report))
    with contextlib.suppress(OSError):
        os.write(2, text.encode(errors="backslashreplace"))


def _leaves_report(attachment: Attachment) -> bool:
    """A process leaves the report to `dsm run` or to its parent, whose exit status the user sees."""
    if attachment.attached.launcher_reports_races:
        return True
    is_guest = attachment.is_guest and not attachment.is_founder  # a client of Dask or Ray reports for all
    return is_guest or attachment.attached.shares_rank or not attachment.is_main
