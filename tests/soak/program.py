"""The steps of the soak.  Both workers run each step together, with new names in every round.

One worker creates things, the other uses them, and they take turns at freeing them.
"""

import contextlib
import os
import pickle
import signal
import traceback

import numpy as np

import dsm

#: The handles that a worker keeps for the whole job.
_kept = []


def prepare(node):
    """Create everything that lasts, so that no visiting node is its home."""
    _kept.extend((node.lock("lasting"), node.array("mailbox", 4096, "u1"), node.atomic("visits")))
    for consistency in ("sequential", "release"):
        _kept.append(node.array(consistency, (16, 512), consistency=consistency))


def _meet(node):
    node.barrier("meeting", 2)


def _is_first(node, turn):
    return node.rank == turn % 2


def _pass_on(node, turn, make):
    """Return the result of `make` in the worker whose turn it is, and an unpickled copy in the other."""
    mailbox = node.open("mailbox")
    if _is_first(node, turn):
        data = pickle.dumps(made := make())
        mailbox[: len(data)] = np.frombuffer(data, "u1")
    _meet(node)
    if not _is_first(node, turn):
        made = pickle.loads(mailbox.tobytes())
    _meet(node)
    return made


def reference(node, turn):
    """Do some work without dsm."""
    sorted(map(str, range(5000)))


def arrays(node, turn):
    for name, size, consistency in (
        ("small", 8, "sequential"),
        ("large", 1 << 18, "sequential"),
        ("twinned", 1 << 14, "release"),
    ):
        array = node.array(f"{name} {turn}", (2, size), consistency=consistency)
        array[node.rank, -1] = turn
        _meet(node)
        assert array[1 - node.rank, -1] == turn
        _meet(node)
        if _is_first(node, turn):
            node.destroy(f"{name} {turn}")


def packed_arrays(node, turn):
    """Create enough small arrays for an arena.  The last one keeps it alive, so that its bins are reused."""
    names = [f"packed {turn} {number}" for number in range(6)]
    arrays = [node.array(name, 2, consistency="sequential") for name in names]
    assert node.region(names[-1])._arena
    for array in arrays:
        array[node.rank] += turn
    _meet(node)
    assert all((array == turn).all() for array in arrays)
    _meet(node)
    if _is_first(node, turn):
        for name in names[:-1]:
            node.destroy(name)
        if turn:
            node.destroy(f"packed {turn - 1} 5")


def sharing(node, turn):
    for array in map(node.open, ("sequential", "release")):
        array[:, node.rank] = turn
        _meet(node)
        assert (array[:, :2] == turn).all()


def heaps(node, turn):
    lasting, brief = node.heap("lasting", min_system_alloc="1M"), node.heap(f"heap {turn}")

    def allocate():
        blocks = [*map(lasting.alloc, (16, 40, 200)), lasting.alloc(64, manager="direct"), brief.alloc(64)]
        blocks += [lasting.alloc("2M", zero=False) for _ in range(2)]  # their extents come and go
        for block in blocks:
            block.array(1, "i8")[0] = turn
        return blocks

    blocks = _pass_on(node, turn, allocate)
    if not _is_first(node, turn):
        for block in blocks:
            assert block.heap.block(block.address, block.nbytes).array(1, "i8")[0] == turn
            block.free()
        brief.destroy()


def leases(node, turn):
    with contextlib.suppress(dsm.LeaseExpiredError):
        node.lease("4K", "10ms")  # with a longer one, faster rounds would mean more live leases
    lease = node.open_lease(_pass_on(node, turn, lambda: node.lease("64K", "10m").token))
    lease.set(b"x", offset=node.rank)
    _meet(node)
    if not _is_first(node, turn):
        assert lease.get(0, 2) == b"xx"
        lease.renew("5m")
        lease.release()


def data_objects(node, turn):
    if _is_first(node, turn):
        made = node.new_object(100, "i8", meta={"turn": turn})
        made.array[:] = turn
        node.publish(f"object {turn}", made)
    else:
        assert node.need(f"object {turn}", timeout=60).array[-1] == turn
        node.drop(f"object {turn}")


def pages(node, turn):
    table = node.pages(f"table {turn}", count=4, page_length=8)
    with table.edit(0) as page:
        page[0] += 1
    _meet(node)
    if _is_first(node, turn):
        assert node.transact(lambda transaction: transaction.read(table, 0))[0] == 2
        table.destroy()


def locks(node, turn):
    name = f"name {turn}"
    for _ in range(5):  # enough for loans
        with node.lock(f"{name} of {node.rank}"), node.rwlock(name).read(), node.condition(name) as changed:
            changed.notify()
        node.barrier(name, 2)


def atomics(node, turn):
    name = f"name {turn}"
    atomic, event, semaphore = node.atomic(name), node.event(name), node.semaphore(name, bounded=True)
    with semaphore:
        if atomic.fetch_add():
            event.set()
    event.wait()
    _meet(node)
    if _is_first(node, turn):
        for each in (atomic, event, semaphore):
            each.destroy()


def forks(node, turn):
    """Fork a child that works and exits, or is killed while it holds a lock."""
    if not _is_first(node, turn):
        return
    lock, is_killed = node.lock(f"child {turn}"), turn % 3 == 0
    if not (child := os.fork()):
        try:
            with lock:
                visit(node)
                node.heap("lasting").alloc(40).free()
                node.new_object(8, "u1")
                if is_killed:
                    os.kill(os.getpid(), signal.SIGKILL)
            os._exit(0)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
    assert os.waitpid(child, 0)[1] == is_killed * signal.SIGKILL
    if is_killed:
        with contextlib.suppress(dsm.OwnerDiedError):
            lock.acquire()
        lock.consistent()
        lock.release()


def visit(node):
    """Work in a process that is about to leave, perhaps together with its node."""
    name = f"visit {node.atomic('visits').fetch_add()}"
    with node.lock("lasting"):
        node.array(name, (64, 512))[:16] = node.open("sequential") + node.open("release")
    node.destroy(name)
    heap = node.heap(name)
    heap.alloc(100)
    heap.destroy()


STEPS = (arrays, packed_arrays, sharing, heaps, leases, data_objects, pages, locks, atomics, forks)
