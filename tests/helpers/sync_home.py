"""A home of synchronization objects, for tests that call it as threads of several nodes."""

from dsm.base.types import SyncObject
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import NO_RANK, Op


class Home:
    """A home with some objects; calls go to the first one.

    A thread is a tuple of its node, worker and token.  Each call gets a new ticket.
    """

    def __init__(self, *objects):
        self.home = SyncHome()
        for info in objects:
            self.home.create(info)
        self.number = objects[0].object
        self.tickets = 0

    def call(self, op, thread, b=0, now=0):
        """Execute an operation; return its ticket and all replies."""
        return self._request(op, thread, thread[2], b, now)

    def cancel(self, thread, ticket):
        """Cancel the call with that ticket; return the ticket of the CANCEL and all replies."""
        return self._request(Op.CANCEL, thread, ticket, 0, 0)

    def _request(self, op, thread, a, b, now):
        self.tickets += 1
        node, *owner = thread
        replies = self.home.request(op, self.number, node, self.tickets, tuple(owner), a, b, now)
        assert all(reply.object == self.number for reply in replies)
        return self.tickets, replies

    def remove(self, node, worker=None, died=True, rank=NO_RANK, now=0):
        """Remove a worker, or a node with all its workers; return the replies."""
        if worker is None:
            return self.home.remove_node(node, now)
        return self.home.remove_worker(node, worker, now, died=died, rank=rank)

    def drop(self):
        """Drop the first object; return the replies."""
        return self.home.drop(self.number)

    def reply(self, node, ticket, status=0, result=0):
        """Return the reply that a test expects."""
        return Reply(node, ticket, status, result, self.number)

    def describe(self, number=None):
        """Return the description of one object, by default of the first one."""
        return next(each for each in self.home.describe() if each.object == (number or self.number))


def home_of(kind, value=0, bounded=False):
    """Return a home with one object."""
    return Home(SyncObject(4, kind, "x", 0, value, bounded))


def has_departed(thread, node, worker):
    """Whether a thread departs with that worker, or with the whole node if `worker` is None."""
    return thread[0] == node and worker in (None, thread[1])


def thread_of(party):
    """Return the thread that a `Party` describes; None for None."""
    return party and (party.node, party.worker, party.token)
