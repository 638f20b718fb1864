"""Coherence engines that are connected by queues, so that a test decides when each message arrives."""

from collections import deque

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Evicted, Kind, Lower, LowerRuns, Send, SendPages, Wake
from dsm.protocol.coherence.page_table.states import State


class ConnectedEngines:
    """Engines with one region, whose directory node is `home`.  A payload arrives together with its
    message."""

    def __init__(self, nodes=4, home=0, pages=64, timeout_ticks=None, page_size=4096):
        options = RegionOptions(nbytes=pages * page_size, page_size=page_size, home=home)
        region = RegionInfo(1, options, ADDRESS_LOW, tuple(range(nodes)))
        self.engines = [Engine(node, timeout_ticks) for node in range(nodes)]
        for engine in self.engines:
            engine.add_region(region)
        self.links = {(a, b): deque() for a in range(nodes) for b in range(nodes) if a != b}
        self.wakes = []
        self.evicted = []
        #: Node whose workers are stopped -> tokens of the `Lower` effects they have not acknowledged.
        self.stopped = {}
        self.closed = set()

    def collect(self, node):
        engine = self.engines[node]
        while engine.effects:
            for effect in engine.take():
                if isinstance(effect, Send | SendPages):
                    if (node, effect.node) not in self.closed:
                        self.links[node, effect.node].append(effect.message)
                elif isinstance(effect, Lower | LowerRuns):
                    if node in self.stopped:
                        self.stopped[node].append(effect.token)
                    else:
                        engine.lowered(effect.token, 0)
                elif isinstance(effect, Evicted):
                    self.evicted.append((node, effect.ticket))
                elif isinstance(effect, Wake):
                    self.wakes.append((node, effect.waiter, effect.status, effect.peer))
                    engine.steps.mapped(effect.waiter, 0)

    def fault(self, node, page, write=False, waiter=1, ip=1):
        self.engines[node].fault(1, page, write, waiter, 0, ip, 10**12)
        self.collect(node)

    def deliver(self, a, b, count=None):
        """Deliver the next messages (default: all) from node `a` to node `b`, and return their kinds."""
        kinds = []
        while self.links[a, b] and (count is None or len(kinds) < count):
            message = self.links[a, b].popleft()
            kinds.append(Kind(message.kind))
            self.engines[b].message(message, 10**12)
            self.collect(b)
        return kinds

    def deliver_all(self):
        """Deliver messages until none is in flight."""
        while any(self.deliver(a, b) for (a, b), link in list(self.links.items()) if link):
            pass

    def access(self, node, page, write=False, waiter=1):
        """Fault on a page and run until the thread is woken; return the status and the node to blame."""
        self.wakes.clear()
        self.fault(node, page, write, waiter, ip=100 * page + waiter)
        for engine in self.engines:
            engine.tick(10**13)
            self.collect(engine.node)
        self.deliver_all()
        (found,) = [wake for wake in self.wakes if wake[:2] == (node, waiter)]
        return found[2:]

    def declare_dead(self, node, dead):
        """Tell `node` that `dead` died, and drop the messages in flight between them."""
        self.closed |= {(node, dead), (dead, node)}
        self.links[node, dead].clear()
        self.links[dead, node].clear()
        self.engines[node].node_lost(dead, 10**12)
        self.collect(node)

    def state(self, node, page):
        return State(self.engines[node].regions[1].table.state[page])

    def owner(self, page):
        table = self.engines[0].regions[1].table
        return table.owner[page] - 1, table.copysets.of(page)
