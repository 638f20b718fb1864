"""Lets a part of the manager notify the parts above it without knowing them."""

from collections.abc import Callable


class Event[**P]:
    """Calling an event calls its subscribers, in the order of subscription."""

    def __init__(self) -> None:
        self._subscribers: list[Callable[P, object]] = []

    def subscribe(self, subscriber: Callable[P, object]) -> None:
        """Call `subscriber` whenever the event occurs."""
        self._subscribers.append(subscriber)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> None:
        for subscriber in self._subscribers:
            subscriber(*args, **kwargs)


def countdown(count: int, then: Callable[[], None]) -> Callable[..., None]:
    """Return a function that calls `then` the `count`-th time it is called.  For 0, call `then` now."""
    left = count
    if not left:
        then()

    def part(*_: object) -> None:
        nonlocal left
        left -= 1
        if not left:
            then()

    return part
