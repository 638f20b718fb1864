"""The recent part of cumulative recordings."""

from dsm.dashboard.window import WINDOW_S, RecordingWindow
from dsm.protocol.wire.monitoring.profile import RankRecording, Recording, SampledRound, SiteTotal


def recording(age, began=100):
    """Rank 0 waits for half of its time.  Rank 1 ended after a second."""
    ranks = [RankRecording(0, age, age / 4, step=age), RankRecording(1, 1)]
    totals = [SiteTotal(0, 0, age / 2, 3 * age, write_s=age / 4), SiteTotal(0, 1, 0.5, 1)]
    return Recording(0, "ash", began, began + age, ranks, totals=totals)


def test_old_waits_and_ended_ranks_leave_the_window():
    window = RecordingWindow()
    *_, (recent,) = (window.update([recording(age)], age) for age in range(1, 61))
    assert (recent.began, recent.ended) == (160 - WINDOW_S, 160)
    assert recent.ranks == [RankRecording(0, WINDOW_S, WINDOW_S / 4, step=60)]
    assert recent.totals == recording(WINDOW_S).totals[:1]


def test_only_rounds_from_the_window_are_kept():
    window = RecordingWindow()
    for age, keys in enumerate([(1, 2), (1, 3), (1, 4)], 1):
        state = recording(age)
        state.totals[0].rounds = [SampledRound(key, 0.1, 0, None) for key in keys]
        recent = window.update([state], age)
    assert [it.key for it in recent[0].totals[0].rounds] == [3, 4]


def test_a_long_interval_widens_the_window():
    window = RecordingWindow()
    *_, (recent,) = (window.update([recording(age)], age) for age in (20, 40, 60))
    assert (recent.began, recent.ended) == (140, 160)


def test_a_restarted_recording_is_not_compared_with_the_previous_one():
    window = RecordingWindow()
    assert window.update([recording(1)], 1) == window.update([recording(2, began=200)], 102) == []
    (recent,) = window.update([recording(5, began=200)], 105)
    assert recent.ranks[0].seconds == 3
