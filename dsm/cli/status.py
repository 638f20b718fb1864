"""``dsm status``: show the clusters on this machine and why a job is stuck.

`render` formats the status as tables; ``--json`` prints the same data.  The sentences at the end come
from `dsm.diagnosis.chains`.
"""

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from typing import Any

import msgspec

from dsm.base.text import join_words, plural, seconds, table
from dsm.base.types import JOB_BARRIER, is_call_barrier
from dsm.base.units import show_bytes
from dsm.cli import arguments
from dsm.diagnosis.blockers import PAGE_WAITS
from dsm.diagnosis.chains import diagnose, resume_advice
from dsm.errors import DSMError
from dsm.inspection import (
    LocalClusters,
    SilentManager,
    default_address,
    failure_reason,
    find_clusters,
)
from dsm.protocol.wire.monitoring.status import (
    STOPPED,
    ClusterStatus,
    NodeStatus,
    ObjectStatus,
    PartyStatus,
    SilentNode,
    StoreStatus,
    WaitStatus,
    WorkerStatus,
    company_state,
    own_objects,
    slow_paths,
)

_NO_CLUSTER = (
    "you have no dsm cluster running on this machine. A cluster exists only while `dsm run`, "
    "`dsm node` or the program that started it is running"
)
_STATES = {"R": "running", "S": "sleeping", "D": "in the kernel", "I": "idle", "": "ended"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument(
        "address",
        nargs="?",
        metavar="ADDRESS",
        help="local socket of a manager, @dsm-... (default: DSM_NODE, else all clusters of this user)",
    )
    parser.add_argument("--json", action="store_true", help="print one line of JSON")
    parser.add_argument(
        "--watch", type=arguments.duration, metavar="DURATION", help="repeat at this interval until Ctrl-C"
    )


def run(options: argparse.Namespace) -> int:
    """Print the status; return 1 if there is no cluster."""
    if options.watch is not None and not 0 < options.watch < float("inf"):
        print(f"dsm status: --watch is {options.watch}: pass a positive number of seconds", file=sys.stderr)
        return 2
    address = options.address or default_address()
    clear = "\x1b[H\x1b[2J" if options.watch is not None and sys.stdout.isatty() and not options.json else ""
    try:
        while True:
            status = _print_once(address, options.json, clear)
            if options.watch is None or status:
                return status
            time.sleep(options.watch)
    except KeyboardInterrupt:
        return 0


def _print_once(address: str | None, as_json: bool, clear: str) -> int:
    try:
        found = find_clusters(address)
    except (OSError, DSMError) as error:
        print(f"dsm status: no manager answers at {address}: {failure_reason(error)}", file=sys.stderr)
        return 1
    if not found.clusters and not found.silent:
        print(f"dsm status: {_NO_CLUSTER}", file=sys.stderr)
        return 1
    print(json.dumps(_as_values(found)) if as_json else clear + _as_text(found), flush=True)
    return 0


def _as_text(found: LocalClusters) -> str:
    return "\n\n".join([*map(render, found.clusters), *map(describe_silent, found.silent)])


def _as_values(found: LocalClusters) -> dict[str, Any]:
    return {
        "clusters": [msgspec.to_builtins(each) | {"verdict": diagnose(each)} for each in found.clusters],
        "silent": [asdict(each) | {"verdict": [describe_silent(each)]} for each in found.silent],
    }


def describe_silent(silent: SilentManager) -> str:
    """Return a sentence that describes an unresponsive manager whose cluster is unknown."""
    text = f"the manager at {silent.socket} (pid {silent.pid}) does not answer: {silent.reason}"
    return text + resume_advice(silent.pid, silent.state)


def render(cluster: ClusterStatus) -> str:
    """Return the status of a cluster as tables, followed by the diagnosis."""
    tables = _Tables(cluster)
    nodes = plural(len(cluster.nodes) + len(cluster.silent), "node")
    workers = plural(sum(len(node.workers) for node in cluster.nodes), "worker")
    tls = ", TLS" if any(node.tls for node in cluster.nodes) else ""
    blocks = [
        f"cluster {cluster.cluster[:12]}, epoch {cluster.epoch}, {nodes}, {workers}{tls}",
        tables.nodes(),
        tables.memory(),
        tables.companies(),
        tables.backups(),
        tables.workers(),
        tables.regions(),
        tables.leases(),
        *(block for node in cluster.nodes if node.store for block in _data_objects(node.store)),
        *tables.sync_objects(),
        tables.pins(),
        tables.left_out(),
        "\n".join(["verdict", *(f"  * {sentence}" for sentence in diagnose(cluster))]),
    ]
    return "\n\n".join(block for block in blocks if block)


def _data_objects(store: StoreStatus) -> list[str]:
    """Return the tables of pools, types and live objects."""
    pools = [
        (it.name, it.kind, it.manager, str(it.objects), *map(show_bytes, (it.allocated, it.peak, it.managed)),
         "closed" if it.closed else "")
        for it in store.pools
    ]  # fmt: skip
    types = [
        (it.tag or "-", "yes" if it.registered else "no", str(it.objects), show_bytes(it.nbytes))
        for it in store.types
    ]
    objects = [
        (it.number, it.tag or "-", show_bytes(it.nbytes), it.pool or "(wrapped)",
         "-" if it.node is None else str(it.node), str(it.references), it.name or "",
         "" if it.remote_writes else "read-only for remote clients")
        for it in store.objects
    ]  # fmt: skip
    more = sum(it.objects for it in store.types) - len(objects)
    return [
        table(("pool", "kind", "manager", "objects", "allocated", "peak", "managed", ""), pools),
        table(("type", "registered", "objects", "size"), types),
        table(("object", "type", "size", "pool", "node", "references", "name", ""), objects),
        f"not listed: {plural(more, 'newer object')}" if more else "",
    ]


class _Tables:
    """The tables of one cluster; a table without rows is an empty string."""

    def __init__(self, cluster: ClusterStatus) -> None:
        self._cluster = cluster
        self._workers: dict[tuple[int, int], WorkerStatus] = {
            (node.node, worker.worker): worker for node in cluster.nodes for worker in node.workers
        }
        self._objects = [each for node in cluster.nodes for each in node.objects]
        self._names = {each.object: each.name for each in self._objects}

    def nodes(self) -> str:
        rows: list[tuple[int, Sequence[str]]] = [(node.node, _node_row(node)) for node in self._cluster.nodes]
        rows += [(node.node, _silent_row(node)) for node in self._cluster.silent]
        head = ("node", "address", "local socket", "pid", "state", "up", "cpu")
        return table(head, [row for _, row in sorted(rows)])

    def memory(self) -> str:
        rows = []
        for node in self._cluster.nodes:
            used, limit, target = msgspec.structs.astuple(node.memory)
            # A target that is far above the use has no effect.
            note = (
                f"memory is short: evicts above {show_bytes(target)}" if target < min(limit, 2 * used) else ""
            )
            rows.append((str(node.node), show_bytes(used), show_bytes(limit) if limit else "none", note))
        return table(("node", "memory in use", "limit", ""), rows)

    def companies(self) -> str:
        config = self._cluster.group_config

        def nodes(numbers: Iterable[int]) -> str:
            return ", ".join(f"{n} (draining)" if n in config.draining else str(n) for n in numbers) or "-"

        rows = [
            (
                str(it.number),
                *map(nodes, (it.chain[:1], it.backups, it.filling)),
                str(it.term),
                company_state(it, config),
            )
            for it in config.companies
        ]
        return table(("company", "leader", "backups", "filling", "term", "state"), rows)

    def backups(self) -> str:
        rows = [(str(it.node), show_bytes(it.backup_bytes)) for it in self._cluster.nodes if it.backup_bytes]
        return table(("node", "memory of backup pages"), rows)

    def workers(self) -> str:
        rows: list[tuple[int, Sequence[str]]] = []
        for (node, _), worker in self._workers.items():
            waits = [self._wait(wait) for wait in worker.waits]
            if worker.position:
                waits.insert(0, f"(runs the {worker.position})")
            waits = waits or ["-"]
            about = (_rank(worker), str(worker.pid), str(node), _state(worker.state), seconds(worker.cpu_s))
            rows += [(worker.rank, (*about, waits[0]))]
            rows += [(worker.rank, ("", "", "", "", "", wait)) for wait in waits[1:]]
        rows.sort(key=lambda row: row[0])
        return table(("rank", "pid", "node", "state", "cpu", "waits for"), [row for _, row in rows])

    def _wait(self, wait: WaitStatus) -> str:
        duration = f"for {seconds(wait.since_s)}"
        if wait.kind in PAGE_WAITS:
            name = repr(wait.name) if wait.name is not None else str(wait.object)
            pages = f"page {wait.page}" if wait.count == 1 else f"pages {wait.page}+{wait.count}"
            asked = f", asked node {', '.join(map(str, wait.asked))}" if wait.asked else ""
            return f"{pages} of region {name} ({wait.kind}) {duration}{asked}"
        if wait.kind == "idle" or is_call_barrier(wait.name):
            return f"{'the next' if wait.kind == 'idle' else 'the end of the'} parallel call {duration}"
        name = wait.name or self._names.get(wait.object) or str(wait.object)
        return f"{wait.kind} {_object_name(name)} {duration}"

    def regions(self) -> str:
        leased = {lease.region for node in self._cluster.nodes for lease in node.leases}
        by_region: dict[int, dict[int, Any]] = {}
        for node in self._cluster.nodes:
            for region in node.regions:
                if region.region not in leased:
                    by_region.setdefault(region.region, {})[node.node] = region
        rows, slow = [], slow_paths(self._cluster.nodes)
        for number, parts in sorted(by_region.items()):
            first = next(iter(parts.values()))
            here = " ".join(
                f"{node}:{part.here}/{part.exclusive}" if part.here >= 0 else f"{node}:?"
                for node, part in parts.items()
            )
            lost = sum(max(0, part.lost) for part in parts.values())
            notes = [f"{plural(lost, 'page')} lost with a node"] if lost else []
            if first.writer is not None:
                notes.append(f"read-only except for rank {first.writer}")
            rows.append(
                (
                    str(number),
                    first.name if first.name is not None else f"({first.created_at or 'anonymous'})",
                    show_bytes(first.nbytes),
                    str(first.pages),
                    show_bytes(first.page_size),
                    here,
                    "; ".join([*notes, *slow.get(number, ())]),
                )
            )
        return table(("region", "name", "size", "pages", "page", "node:here/exclusive", ""), rows)

    def leases(self) -> str:
        rows = [
            (
                each.id,
                show_bytes(each.nbytes),
                str(each.taken_on),
                seconds(each.expires_in_s),
                each.heap or "",
            )
            for node in self._cluster.nodes
            for each in node.leases
        ]
        return table(("lease", "size", "taken on node", "ends in", ""), rows)

    def sync_objects(self) -> Iterator[str]:
        """Yield a table for each kind of synchronization object."""
        queue = "waiting, in order"
        # The titles of the columns after the name and the home, and the function that fills them.
        kinds: dict[str, tuple[Sequence[str], Callable[[ObjectStatus], Sequence[str]]]] = {
            "lock": (("held by", "for", queue, ""), self._lock),
            "rwlock": (("held by", "for", "waiting readers", "waiting writers", ""), self._rwlock),
            "semaphore": (("free", "held by", queue), self._semaphore),
            "condition": (("lock", queue), self._condition),
            "event": (("set", "waiting"), self._event),
            "barrier": (("arrived", queue, "missing", ""), self._barrier),
            "atomic": (("value",), lambda atomic: [str(atomic.value)]),
        }
        listed = own_objects(self._cluster)
        for kind, (titles, cells) in kinds.items():
            rows = [
                (_object_name(each.name) if kind == "barrier" else each.name, str(each.home), *cells(each))
                for each in listed
                if each.kind == kind
            ]
            yield table((kind, "home", *titles), rows)

    def _lock(self, lock: ObjectStatus) -> Sequence[str]:
        holder = self._party(lock.holder) if lock.holder else "-"
        duration = seconds(lock.holder.since_s) if lock.holder else ""
        notes = [f"lent to node {lock.lent}"] if lock.lent not in (-1, lock.home) else []
        notes += ["its owner died"] if lock.damaged else []
        return holder, duration, self._parties(lock.waiting), ", ".join(notes)

    def _rwlock(self, lock: ObjectStatus) -> Sequence[str]:
        holders = [lock.holder] if lock.holder else list(lock.holders)
        held = ("writer: " if lock.holder else "readers: ") if holders else ""
        return (
            held + (", ".join(map(self._party, holders)) or "-"),
            seconds(max(party.since_s for party in holders)) if holders else "",
            self._parties(lock.waiting[: lock.readers]),
            self._parties(lock.waiting[lock.readers :]),
            "its owner died" if lock.damaged else "",
        )

    def _semaphore(self, semaphore: ObjectStatus) -> Sequence[str]:
        return str(semaphore.value), self._parties(semaphore.holders), self._parties(semaphore.waiting)

    def _condition(self, condition: ObjectStatus) -> Sequence[str]:
        return self._names.get(condition.value, str(condition.value)), self._parties(condition.waiting)

    def _event(self, event: ObjectStatus) -> Sequence[str]:
        return "yes" if event.value else "no", self._parties(event.waiting)

    def _barrier(self, barrier: ObjectStatus) -> Sequence[str]:
        arrived = f"{len(barrier.waiting)} of {barrier.value}"
        note = "broken" if barrier.damaged else ""
        return arrived, self._parties(barrier.waiting), self._missing(barrier), note

    def _missing(self, barrier: ObjectStatus) -> str:
        """Return the ranks that have not arrived.  They are known only for the job's barrier."""
        if barrier.name != JOB_BARRIER or not barrier.waiting:
            return ""
        arrived = {(party.node, party.worker) for party in barrier.waiting}
        ranks = {worker.rank for key, worker in self._workers.items() if key in arrived}
        missing = join_words([str(rank) for rank in range(barrier.value) if rank not in ranks])
        silent = {node.node for node in self._cluster.silent}
        if silent & {party.node for party in barrier.waiting}:
            return f"{barrier.value - len(barrier.waiting)} of ranks {missing}"
        return f"rank {missing}"

    def pins(self) -> str:
        names = {region.region: region.name for node in self._cluster.nodes for region in node.regions}
        rows = []
        for node in self._cluster.nodes:
            for pin in node.pins:
                worker = self._workers.get((node.node, pin.worker))
                name = names.get(pin.region)
                rows.append(
                    (
                        name if name is not None else str(pin.region),
                        f"{pin.page}+{pin.count}",
                        "write" if pin.write else "read",
                        f"rank {_rank(worker)} (pid {worker.pid})" if worker else f"worker {pin.worker}",
                        str(node.node),
                        seconds(pin.since_s) if pin.granted else "waits for more",
                    )
                )
        return table(("pins in", "pages", "access", "held by", "node", "for"), rows)

    def left_out(self) -> str:
        count = sum(node.left_out for node in self._cluster.nodes)
        return f"({plural(count, 'more entry', 'more entries')} did not fit)" if count else ""

    def _party(self, party: PartyStatus) -> str:
        worker = self._workers.get((party.node, party.worker))
        if worker is None:
            return f"worker {party.worker} of node {party.node}"
        return f"rank {_rank(worker)} (pid {worker.pid}, node {party.node})"

    def _parties(self, parties: Iterable[PartyStatus]) -> str:
        """Format ranks and how long each has held or waited for the object: ``0 (30 s), 2 (4.5 s)``."""
        words = []
        for party in parties:
            worker = self._workers.get((party.node, party.worker))
            name = _rank(worker) if worker else f"worker {party.worker} of node {party.node}"
            words.append(f"{name} ({seconds(party.since_s)})")
        return ", ".join(words) or "-"


def _node_row(node: NodeStatus) -> Sequence[str]:
    times = (seconds(node.uptime_s), seconds(node.cpu_s))
    return (str(node.node), node.address or "-", node.socket, str(node.pid), _state(node.state), *times)


def _silent_row(node: SilentNode) -> Sequence[str]:
    state = STOPPED.get(node.state, "does not answer")
    return (str(node.node), node.remote or "-", node.socket or "-", str(node.pid or "-"), state, "", "")


def _rank(worker: WorkerStatus) -> str:
    return str(worker.rank) if worker.rank >= 0 else "?"


def _state(letter: str) -> str:
    return STOPPED.get(letter) or _STATES.get(letter, letter)


def _object_name(name: str) -> str:
    return "of the job" if name == JOB_BARRIER else repr(name)
