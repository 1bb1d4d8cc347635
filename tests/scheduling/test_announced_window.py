"""The window that the headers announce while the automatic limit has found no capacity."""

from ezthrottle_provider.scheduling.protection.automatic.announced_window import AnnouncedWindow


def test_window_starts_again_after_days_without_a_request():
    window = AnnouncedWindow(0.0)
    window.observe(running=50, weight=1.0)
    window.update(1.0, 1.0, ())

    window.observe(running=1, weight=1.0)
    window.update(30 * 86_400.0, 1.0, ())

    assert 2 <= window.size < 50
