"""An etcd that executes transactions atomically, but may be slow or unreachable, or lose answers."""

from dsm.manager.metadata.election import REPORTS
from dsm.manager.metadata.journal import HEAD, head_of

MS = 1_000_000


class SimulatedEtcd:
    """The keys of one cluster."""

    def __init__(self):
        self.keys = {}
        self.watchers = []

    def accepts(self, expected):
        return HEAD in self.keys if expected is None else head_of(self.keys) == expected

    def execute(self, request):
        assert len(request.writes) < 128, "etcd refuses larger transactions"
        if self.accepts(request.expected):
            for key, value in request.writes.items():
                if value is None:
                    self.keys.pop(key, None)
                else:
                    self.keys[key] = value
                if key.startswith(REPORTS):
                    for watcher in self.watchers:
                        watcher()
        return {key: self.keys[key] for key in sorted(self.keys) if key.startswith(request.read)}


class SimulatedKeyspace:
    """One node's connection to etcd, in place of `Keyspace`."""

    url, trouble = "etcd://simulated", ""

    def __init__(self, node):
        self._node, self._etcd = node, node.cluster.etcd
        #: The chance that a request gets no answer, and the longest time in flight.
        self.loss, self.delay = 0.0, 5 * MS

    def read_head(self, timeout_s):
        return head_of(self._etcd.keys)

    def start(self, on_report):
        self._etcd.watchers.append(lambda: self.loss or self._node.call_later(0.002, on_report))

    def send(self, request, then):
        node, world = self._node, self._node.cluster.world
        random = world.random

        def arrived(_):
            entries = self._etcd.execute(request)
            world.after(random.randrange(self.delay), node.run, lambda: then(entries))

        if random.random() >= self.loss:
            world.after(random.randrange(self.delay), arrived)
            return
        node.call_later(0.1, lambda: then(None))
        if self.loss < 1 and random.random() < 0.7:  # it is executed anyway, possibly after its repetition
            node.cluster.tally["answer lost"] += 1
            world.after(random.randrange(200 * MS), self._etcd.execute, request)
