"""Hold times: how long a node keeps a page that it has just received, even if other nodes request it.

* A page is held until the waiting thread has mapped it, and then for a further Δ (`HOLD_NS`), so that the
  thread's instruction can complete (Mirage: Fleisch and Popek, 1989, section 3.2).
* One instruction may need several pages at the same time (a copy across a page boundary, `rep movs`).  If it
  loses one of them while it is waiting for another, it keeps faulting on each in turn.  The node then holds
  the instruction's lower pages while it is waiting for the highest.  This cannot deadlock, because it is like
  acquiring locks in ascending order, and the holder of a higher page releases it after Δ.  So at least one
  instruction always completes.

The pages of all regions are ordered by region, then by page.
"""

from __future__ import annotations

from collections.abc import Callable

from dsm.base.limits import HOLD_NS, HOLD_WAIT_MAX_NS, UNAPPLIED_MAX_NS

#: Number of pages to remember for each instruction.
_PAGES = 4
#: Purge old entries when a table has this many.
_PURGE_AT = 1024
_REGION_SHIFT = 44


def key_of(region: int, page: int) -> int:
    """Return a key that sorts pages by region, then by page number."""
    return region << _REGION_SHIFT | page


def page_of(key: int) -> tuple[int, int]:
    """Return the region and page number of a key."""
    return divmod(key, 1 << _REGION_SHIFT)


class HoldTimes:
    """Hold times of one node's pages, which are identified by `key_of`."""

    __slots__ = ("_history", "_kept", "_until", "unapplied")

    def __init__(self) -> None:
        #: Waiter -> the page for which it was woken, until it is known to have mapped the page.
        self.unapplied: dict[int, int] = {}
        #: Page -> end of its hold time.
        self._until: dict[int, int] = {}
        #: (worker, instruction) -> the pages on which the instruction faulted, most recent last.
        self._history: dict[tuple[int, int], list[int]] = {}
        #: Waiter -> lower pages of its instruction that are held while it is waiting.
        self._kept: dict[int, list[int]] = {}

    def fault(self, page: int, waiter: int, worker: int, instruction: int, now: int) -> None:
        """Record a fault.  If the instruction keeps faulting on its pages in turn, hold the lower ones."""
        who = (worker, instruction)
        pages = self._history.get(who)
        if pages is None:
            if len(self._history) >= _PURGE_AT:
                self._history.clear()
            self._history[who] = [page]
            return
        if pages[-1] == page:
            return
        if page in pages:
            pages.remove(page)
            lower = [other for other in pages if other < page]
            if lower:
                self._kept[waiter] = lower
                self._until.update(dict.fromkeys(lower, now + HOLD_WAIT_MAX_NS))
        elif len(pages) == _PAGES:
            del pages[0]
        pages.append(page)

    def granted(self, waiter: int, page: int, now: int) -> None:
        """Hold the page for which a thread was woken, until the thread has mapped it."""
        self.unapplied[waiter] = page
        until = self._until
        until[page] = max(now + UNAPPLIED_MAX_NS, until.get(page, 0))
        if len(until) > _PURGE_AT:
            self._until = {p: t for p, t in until.items() if t > now}

    def applied(self, waiter: int, now: int) -> None:
        """Start the hold time of the page that a woken thread has mapped."""
        page = self.unapplied.pop(waiter, None)
        if page is not None:
            self._release(waiter, now + HOLD_NS)
            self._hold_until(page, now + HOLD_NS)

    def ended(self, waiter: int, now: int) -> None:
        """Release the pages held for a thread that stopped waiting before its page arrived."""
        self.unapplied.pop(waiter, None)
        self._release(waiter, now)

    def forget(self, owns: Callable[[int], bool], now: int) -> None:
        """Release the pages held for threads of a worker that has left.

        `owns` returns whether a waiter belongs to that worker.
        """
        for waiter in [w for w in {*self.unapplied, *self._kept} if owns(w)]:
            page = self.unapplied.get(waiter)
            if page is not None:
                self._until.pop(page, None)
            self.ended(waiter, now)

    def until(self, page: int, count: int, now: int) -> int:
        """Return when the last hold time in the range ends; 0 if no page is held."""
        held = self._until
        if count == 1:
            time = held.get(page, 0)
        else:
            end = page + count
            time = max((t for p, t in held.items() if page <= p < end), default=0)
        return time if time > now else 0

    def held(self, now: int) -> set[int]:
        """Return the pages that are held, or whose hold time will start when a thread maps its page."""
        self._until = {page: time for page, time in self._until.items() if time > now}
        return set(self._until).union(self.unapplied.values(), *self._kept.values())

    def kept(self) -> set[int]:
        """Return the pages that instructions keep while they wait for another page."""
        return set().union(*self._kept.values())

    def _release(self, waiter: int, time: int) -> None:
        for page in self._kept.pop(waiter, ()):
            self._hold_until(page, time)

    def _hold_until(self, page: int, time: int) -> None:
        """Hold a page until `time`, unless another thread has yet to map it or is keeping it."""
        if page in self.unapplied.values():
            return
        if not any(page in pages for pages in self._kept.values()):
            self._until[page] = time
