"""Lets nodes on one host copy runs of pages from each other's frames instead of sending them through TCP.

With the first long run of a region, the sender offers its frames.  If the peer can open them through /proc,
it accepts.  From then on the sender *lends* long runs: it sends only the header, and the peer copies the
pages when it handles that header.  A peer that does not accept keeps getting payloads.

Each direction of a link has a *loan file*, a memory file in which the borrower marks the loans that it has
returned.  Until then, a lent frame counts as being sent (ordering rule 11).  The lender never waits for the
borrower, which may be stopped.  If it needs a frame, it *recalls* the loan by saving the pages in the loan
file.  If it loses the link, it empties the file, which cancels all loans.  The borrower checks for both after
it has copied (ordering rule 61).
"""

from __future__ import annotations

import contextlib
import os
import resource
from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from dsm.base.limits import LOAN_MIN_BYTES, MAX_DATA_BYTES
from dsm.errors import WireError
from dsm.manager.peers.link import Link
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.messages import Flag, Kind, Message
from dsm.protocol.coherence.page_table.copysets import MESSAGE_MASK
from dsm.protocol.wire.header import Family, Fields, pack
from dsm.protocol.wire.memory.direct_copy import (
    ENTRIES,
    RECALLED,
    RETURNED,
    FrameOffer,
    LoanKind,
    copy_offset,
)
from dsm.system.files.spill import punch, write_all
from dsm.system.log import logger
from dsm.system.processes import proc

#: Seconds between attempts to free the saved pages of recalled loans.
_SWEEP_S = 1.0
_LOANS, _LEND, _DATA = int(Family.LOANS), int(LoanKind.LEND), int(Kind.DATA)


class _FrameLoan(msgspec.Struct, gc=False):
    entry: int
    message: Message
    is_recalled: bool = False


class _FrameLender:
    """The lending side of one link."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.token = os.urandom(16).hex()
        self.fd = _spare(os.memfd_create(f"dsm-loans-{self.token}", os.MFD_CLOEXEC))
        try:
            os.ftruncate(self.fd, copy_offset(ENTRIES))
        except OSError:
            os.close(self.fd)
            raise
        #: Offered region -> whether the peer has accepted.
        self.accepted: dict[int, bool] = {}
        #: Loans that the peer may not have returned yet, oldest first.
        self._open: deque[_FrameLoan] = deque()
        self._next = 0
        self._is_sweeping = False

    def add(self, message: Message) -> bool:
        """Record a loan; return False if all entries are in use."""
        self._collect()
        if len(self._open) == ENTRIES:
            return False
        self._open.append(_FrameLoan(self._next, message))
        self._next = (self._next + 1) % ENTRIES
        return True

    def recall(self, frames: Frames, page: int, count: int) -> None:
        """Save the contents of the open loans that include any of these pages."""
        self._collect()
        for loan in self._open:
            lent = loan.message
            overlaps = lent.page < page + count and page < lent.page + lent.count
            if overlaps and lent.region == frames.region.region and not loan.is_recalled:
                write_all(self.fd, frames.view(lent.page, lent.count), copy_offset(loan.entry))
                os.pwrite(self.fd, b"\1", RECALLED + loan.entry)
                loan.is_recalled = True
        if self._open and not self._is_sweeping:
            self._sweep()

    def _collect(self) -> None:
        """Free the entries of returned loans."""
        returned = os.pread(self.fd, ENTRIES, RETURNED) if self._open else b""
        while self._open and returned[self._open[0].entry]:
            loan = self._open.popleft()
            os.pwrite(self.fd, b"\0", RETURNED + loan.entry)
            if loan.is_recalled:
                os.pwrite(self.fd, b"\0", RECALLED + loan.entry)
                punch(self.fd, copy_offset(loan.entry), copy_offset(loan.entry + 1))

    def _sweep(self) -> None:
        """Keep collecting while saved pages occupy memory, in case no further loan follows."""
        self._collect()
        self._is_sweeping = any(loan.is_recalled for loan in self._open)
        if self._is_sweeping:
            self._link.loop.call_later(_SWEEP_S, self._sweep)

    def cancel(self) -> None:
        """Cancel all loans, and close the loan file."""
        self._open.clear()
        os.ftruncate(self.fd, 0)
        os.close(self.fd)


class _FrameBorrower:
    """The borrowing side of one link."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        #: Region -> descriptor of the peer's frames.
        self.sources: dict[int, int] = {}
        #: The entry of the current loan.
        self._entry = 0

    def copy(self, frames: Frames, first: int, runs: Sequence[tuple[int, int]]) -> None:
        """Copy some runs of the current loan, which starts at page `first`."""
        size, source = frames.page_size, self.sources[frames.region.region]

        def read(fd: int, base: int) -> bool:
            return all(frames.read_file(page, count, fd, base + page * size) for page, count in runs)

        is_complete = not self._is_recalled() and read(source, 0)
        if self._is_recalled():
            is_complete = read(self.fd, copy_offset(self._entry) - first * size) and self._is_recalled()
        if not is_complete:
            raise WireError("the peer lent pages that its frames do not contain")

    def _is_recalled(self) -> bool:
        mark = os.pread(self.fd, 1, RECALLED + self._entry)
        if not mark:
            raise WireError("the peer closed the connection before this node had copied its pages")
        return mark != b"\0"

    def give_back(self) -> None:
        """Return the current loan."""
        os.pwrite(self.fd, b"\1", RETURNED + self._entry)  # never extends an emptied file to RECALLED
        self._entry = (self._entry + 1) % ENTRIES


class FrameLoans:
    """The frames that this node lends and borrows.

    Parameters
    ----------
    frames
        Frames of all regions by number.
    enabled
        False to neither make nor accept offers.
    on_lent
        Called with the link and the `DATA` header that a `LEND` replaces.  It may call `copy`.
    """

    def __init__(
        self, frames: dict[int, Frames], enabled: bool, on_lent: Callable[[Link, Fields], None]
    ) -> None:
        self._frames = frames
        self._enabled = enabled
        self._on_lent = on_lent
        self._lenders: dict[Link, _FrameLender] = {}
        self._borrowers: dict[Link, _FrameBorrower] = {}
        self._handlers: dict[int, Callable[[Link, Fields, memoryview], None]] = {
            LoanKind.OFFER: self._offered,
            LoanKind.ACCEPT: self._accepted,
            LoanKind.LEND: self._lent,
        }
        #: Number of pages that this node has borrowed.
        self.pages_in = 0
        #: A bit for each node below 64 that may accept loans.  Long runs for them are left to Python.
        self.borrowers = MESSAGE_MASK if enabled else 0

    def receive(self, link: Link, fields: Fields, payload: memoryview) -> None:
        """Handle a message of the family LOANS."""
        self._handlers[fields[3]](link, fields, payload)

    # -- lending -----------------------------------------------------------------------------------------

    def lend(self, link: Link, data: Message, epoch: int) -> bool:
        """Send a `DATA` message as a loan; return False if the caller must send it with a payload."""
        frames = self._frames[data.region]
        length = data.count * frames.page_size
        if length < LOAN_MIN_BYTES or not self._is_eligible(frames):
            return False
        if data.flags & Flag.PLANNED:  # a loan would need Python on both nodes in every step
            return False
        lender = self._lenders.get(link)
        if lender is None or data.region not in lender.accepted:
            self._offer(link, frames, epoch)
            return False
        if not (lender.accepted[data.region] and lender.add(data)):
            return False
        pages = data.region, data.count, data.request, data.page
        link.send(pack(_LOANS, _LEND, data.flags, data.node, epoch, 0, *pages, data.value))
        link.flush()
        link.traffic.bytes_out += length
        return True

    def _is_eligible(self, frames: Frames) -> bool:
        """Exclude frames that are on disk, need word-by-word copying, or may be overwritten by recovery."""
        return self._enabled and not (frames.live or frames.region.options.replicas or frames.on_disk)

    def _offer(self, link: Link, frames: Frames, epoch: int) -> None:
        self.borrowers &= ~(1 << link.node)
        try:
            lender = self._lenders[link] = self._lenders.get(link) or _FrameLender(link)
        except OSError:
            return
        region = frames.region.region
        lender.accepted[region] = False
        offer = msgspec.msgpack.encode(FrameOffer(os.getpid(), lender.fd, lender.token, frames.memory_fd))
        link.send(pack(_LOANS, LoanKind.OFFER, 0, 0, epoch, len(offer), region, 0, 0, 0, 0), offer)

    def _accepted(self, link: Link, fields: Fields, _payload: memoryview) -> None:
        lender = self._lenders.get(link)
        if lender is not None and fields[8] in lender.accepted:
            lender.accepted[fields[8]] = True
            self.borrowers |= 1 << link.node & MESSAGE_MASK

    def recall(self, frames: Frames, page: int, count: int) -> None:
        """Make sure that no borrower sees later changes to these frames."""
        for lender in self._lenders.values():
            lender.recall(frames, page, count)

    # -- borrowing ---------------------------------------------------------------------------------------

    def _offered(self, link: Link, fields: Fields, payload: memoryview) -> None:
        try:
            offer = msgspec.msgpack.decode(payload, type=FrameOffer)
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise WireError(f"malformed OFFER message: {error}") from None
        region = fields[8]
        if region not in self._frames or not self._is_eligible(self._frames[region]):
            return
        try:
            self._open(link, region, offer)
        except OSError as error:
            logger.info("pages of region %d from node %d travel over TCP: %s", region, link.node, error)
            return
        link.send(pack(_LOANS, LoanKind.ACCEPT, 0, 0, fields[6], 0, region, 0, 0, 0, 0))
        link.flush()

    def _open(self, link: Link, region: int, offer: FrameOffer) -> None:
        """Open the offered files; raise `OSError` if that is impossible."""
        if proc.in_other_network(offer.pid):
            raise OSError("it is in another network namespace")
        with contextlib.ExitStack() as undo:
            source = proc.open_memory_file(offer.pid, offer.frames_fd, f"dsm-frames-{region}", os.O_RDONLY)
            undo.callback(os.close, _spare(source))
            # The token is checked last, in case the sender has died and its process id was reused.
            loans = proc.open_memory_file(offer.pid, offer.loans_fd, f"dsm-loans-{offer.token}", os.O_RDWR)
            if link in self._borrowers:
                os.close(loans)
            else:
                self._borrowers[link] = _FrameBorrower(loans)
            if self._borrowers[link].sources.setdefault(region, source) == source:
                undo.pop_all()

    def _lent(self, link: Link, fields: Fields, _payload: memoryview) -> None:
        borrower, frames = self._borrowers.get(link), self._frames.get(fields[8])
        if borrower is None or (frames is not None and fields[8] not in borrower.sources):
            raise WireError(f"invalid LEND message: this node has accepted no offer for region {fields[8]}")
        if frames is not None:
            length = fields[9] * frames.page_size
            if length > MAX_DATA_BYTES:
                raise WireError(f"invalid LEND message: {length} bytes exceed the limit of {MAX_DATA_BYTES}")
            link.traffic.bytes_in += length
            self._on_lent(link, (*fields[:3], _DATA, *fields[4:]))
        if link in self._borrowers:
            borrower.give_back()

    def copy(self, link: Link, data: Message, runs: Sequence[tuple[int, int]]) -> None:
        """Copy the wanted runs of the loan that has just arrived; raise `WireError` if it was cancelled."""
        frames = self._frames[data.region]
        self.recall(frames, data.page, data.count)  # the first attempt may store wrong bytes
        self._borrowers[link].copy(frames, data.page, runs)
        self.pages_in += data.count

    # -- the end -----------------------------------------------------------------------------------------

    def drop_region(self, frames: Frames) -> None:
        """Stop lending and borrowing the frames of a region that is being destroyed."""
        region = frames.region.region
        self.recall(frames, 0, frames.region.pages)
        for lender in self._lenders.values():
            lender.accepted.pop(region, None)
        for borrower in self._borrowers.values():
            if region in borrower.sources:
                os.close(borrower.sources.pop(region))

    def link_lost(self, link: Link) -> None:
        """Cancel the loans to a peer, which may still be running, and close its files."""
        if lender := self._lenders.pop(link, None):
            lender.cancel()
        if borrower := self._borrowers.pop(link, None):
            for fd in (borrower.fd, *borrower.sources.values()):
                os.close(fd)


def _spare(fd: int) -> int:
    """Return `fd`, or close it and raise `OSError` if this node is short of descriptors."""
    if fd > resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 8:
        os.close(fd)
        raise OSError("this node has no descriptors to spare")
    return fd
