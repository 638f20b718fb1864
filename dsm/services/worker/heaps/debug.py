"""Debug mode for heaps, which surrounds every block with guards and checks them for stray writes.

`dsm.services.protocol.heaps.block_guards` defines the layout of the guards.  The node's manager keeps a list
of all blocks, and records which line of the program allocated each one.  When a block is freed, its memory is
filled with a pattern and kept in quarantine for a while.  The pattern is checked before the memory is reused.
 Every allocation and free sends a request to the manager, so this mode is slow.
"""

import contextlib
import sys
from typing import NamedTuple

from dsm import _native
from dsm.errors import ClosedError, DSMError, HeapCorruptionError, PageTimeoutError, UnknownNameError
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import heaps
from dsm.services.protocol.heaps import block_guards
from dsm.services.worker.heaps.memory import HeapMemory


class VerifiedBlock(NamedTuple):
    """A block that is about to be freed.

    Attributes
    ----------
    node
        The node whose pool contains the block.
    place
        The line of the program that frees the block.
    block
        The manager's record of the block.
    damage
        The error to raise if the block is damaged, or None.
    """

    node: int
    place: str
    block: heaps.DebugBlock
    damage: HeapCorruptionError | None


class _SilentError(Exception):
    """A node did not list its blocks in time.

    A separate class distinguishes this from the `PageTimeoutError` for a page that does not arrive in time.
    """


def place() -> str:
    """Return the place in the program that called dsm, as ``file:line``."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("dsm."):
        frame = frame.f_back
    name = frame.f_code.co_filename.encode(errors="replace").decode()
    return f"{name}:{frame.f_lineno}"[-heaps.MAX_PLACE :]


def allocate(memory: HeapMemory, nbytes: int, align: int, zero: bool) -> heaps.HeapAllocated:
    """Allocate a block with guards around it."""
    allocated = memory.allocate(nbytes, align, place())
    address = allocated.address
    whole = _guarded(memory, address, nbytes, align)
    start = block_guards.front_bytes(align)
    whole[:start] = block_guards.front(nbytes, align)
    whole[start + nbytes :] = block_guards.back()
    if zero:
        _native.lib.dsm_zero(address, nbytes)
    else:
        whole[start : start + nbytes] = bytes([block_guards.NEW]) * nbytes
    _publish(memory, address)
    memory.context.attachment.session.post(heaps.HeapGuarded(memory.number, memory.node, address))
    return allocated


def verify(memory: HeapMemory, address: int) -> VerifiedBlock:
    """Check a block that is about to be freed, without changing anything.

    Raises
    ------
    HeapCorruptionError
        The block was already freed.
    """
    where = place()
    region, _ = memory.region_of(address)
    node = region.options.home
    assert isinstance(node, int)
    found = memory.call(heaps.HeapFindBlock(memory.number, node, address, where), heaps.HeapBlockFound)
    block = heaps.DebugBlock(address, found.usable, found.align, found.place)
    _refresh(memory)
    return VerifiedBlock(node, where, block, _damage_of(memory, block))


def free(memory: HeapMemory, verified: VerifiedBlock) -> None:
    """Fill a block with the pattern for freed memory and free it, even if it is damaged.

    Raises
    ------
    HeapCorruptionError
        The block is damaged, or a process has written to another freed block that is now leaving quarantine.
    """
    node, where, block, damage = verified
    address = block.address
    whole = _guarded(memory, address, block.nbytes, block.align)
    start = block_guards.front_bytes(block.align)
    whole[:start] = block_guards.front(block.nbytes, block.align, freed=True)
    whole[start:] = bytes([block_guards.FREED]) * block.nbytes + block_guards.back()
    _publish(memory, address)
    freed = memory.call(heaps.HeapFree(memory.number, node, address, block.nbytes, where), heaps.HeapFreed)
    if freed.retiring:
        _refresh(memory)
        addresses = tuple(each.address for each in freed.retiring)
        if not all(map(_native.region_find, addresses)):
            # Some of the retiring blocks are in extents that this process has not mapped, because it has
            # never used a block there.
            question = heaps.HeapBlocks(memory.number, node, address, patient=True)
            _map(memory, memory.call(question, heaps.HeapListed).extents)
        for each in freed.retiring:
            damage = damage or _damage_of(memory, each)
        memory.call(heaps.HeapRetire(memory.number, node, addresses), control.Done)
    if damage is not None:
        raise damage


def check(memory: HeapMemory, silent: tuple[int, ...], inherited: tuple[int, ...]) -> tuple[int, ...]:
    """Check every block, live or in quarantine, of live nodes and `inherited` pools, except `silent`.

    Returns
    -------
    tuple of int
        The nodes in `silent`, and those that did not answer this time.

    Raises
    ------
    HeapCorruptionError
        A block is damaged.
    """
    found = set(silent)
    for node in sorted({*memory.context.attachment.nodes(), *inherited}.difference(silent)):
        try:
            _check_node(memory, node)
        except _SilentError:
            found.add(node)
    return tuple(sorted(found))


def _check_node(memory: HeapMemory, node: int) -> None:
    after, more = 0, True
    while more:
        try:
            listed = _list(memory, node, after)
        except ClosedError:
            if memory.closed:
                raise
            return
        _map(memory, listed.extents)
        _refresh(memory)
        for block in listed.blocks:
            damage: DSMError | None
            try:
                damage = _damage_of(memory, block)
            except ClosedError as error:  # usually because its extent has since been dropped
                damage = error
            if damage is not None and _unchanged(memory, node, block):
                raise damage
            after = block.address
        more = listed.more


def _list(memory: HeapMemory, node: int, after: int) -> heaps.HeapListed:
    try:
        listed: heaps.HeapListed = memory.call(heaps.HeapBlocks(memory.number, node, after), heaps.HeapListed)
    except PageTimeoutError as error:
        raise _SilentError from error
    return listed


def _publish(memory: HeapMemory, address: int) -> None:
    """Make the guards that this process has written visible to other nodes and to the backups."""
    if memory.options.consistency == "release" or memory.region_of(address)[0].options.replicas:
        memory.context.release()


def _refresh(memory: HeapMemory) -> None:
    """Make the guards that other nodes have written visible to this process."""
    if memory.options.consistency == "release":
        memory.context.acquire()


def _map(memory: HeapMemory, extents: tuple[int, ...]) -> None:
    """Map extents, skipping those that have since been dropped."""
    for number in extents:
        if memory.context.regions.get(number) is None:
            with contextlib.suppress(ClosedError, UnknownNameError):
                memory.context.regions.open(number)


def _unchanged(memory: HeapMemory, node: int, block: heaps.DebugBlock) -> bool:
    """Return whether a block has been neither freed nor reused since it was listed."""
    listed = _list(memory, node, block.address - 1)
    return block in listed.blocks[:1]


def _damage_of(memory: HeapMemory, block: heaps.DebugBlock) -> HeapCorruptionError | None:
    whole = _guarded(memory, block.address, block.nbytes, block.align)
    found = block_guards.damage(whole, block.nbytes, block.align, freed=bool(block.freed))
    if not found:
        return None
    after = f", freed at {block.freed}" if block.freed else ""
    return HeapCorruptionError(
        f"{found[0]} (block of {block.nbytes} bytes at {block.address:#x} of heap {memory.options.name!r}, "
        f"allocated at {block.place}{after}); find the code that writes there"
    )


def _guarded(memory: HeapMemory, address: int, nbytes: int, align: int) -> memoryview:
    """Return the memory of a block and its guards."""
    region, offset = memory.region_of(address - block_guards.front_bytes(align))
    return region.buffer[offset : offset + block_guards.guarded_bytes(nbytes, align)]
