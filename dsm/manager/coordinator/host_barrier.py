"""The coordinator's barrier for the hosts of a job of srun, mpirun or mpiexec.

It stores nothing: the nodes repeat their unanswered reports if the coordinator changes.
"""

from collections.abc import Callable, Iterable

from dsm.manager.coordinator.interface import Answer, WorkerId
from dsm.manager.coordinator.ranks import JobRanks
from dsm.protocol.wire import membership as meta


class RollCall:
    """Answers each `HostReport` when the other hosts have reached the same stage."""

    def __init__(self, ranks: JobRanks, size: int, live_nodes: Callable[[], Iterable[int]]) -> None:
        self._ranks = ranks
        self._size = size
        self._live_nodes = live_nodes
        self._waiting: dict[int, tuple[meta.HostReport, Answer]] = {}
        self._launched: dict[int, tuple[meta.HostReport, Answer]] = {}
        #: The latest node to die.
        self._dead: int | None = None

    def report(self, worker: WorkerId, body: meta.HostReport, answer: Answer) -> None:
        """Record a node's report, which replaces its previous one unless either has the stage launched."""
        if body.stage == "launched":
            self._launched[worker[0]] = body, answer
            self._ranks.place(body.ranks, worker[0])
            self._find_absent_ranks()
            return
        self._waiting[worker[0]] = body, answer
        self._review()

    def remove_node(self, node: int) -> None:
        """Stop waiting for a dead node."""
        self._waiting.pop(node, None)
        self._dead = node
        self._find_absent_ranks()
        self._review()

    def _find_absent_ranks(self) -> None:
        """Once all live hosts have listed their ranks, announce the others as missing."""
        reports = {node: report for node, (report, _) in sorted(self._launched.items())}
        lost = []
        if (unreported := self._size - sum(report.local_size for report in reports.values())) > 0:
            if self._dead is None or self._at("joined") or not reports.keys() >= set(self._live_nodes()):
                return
            lost = [self._dead] * unreported
        absent = set(range(self._size)).difference(*(report.ranks for report in reports.values()))
        # If several hosts lack ranks, this only guesses which rank was where.
        nodes = [node for node, each in reports.items() for _ in range(each.local_size - len(each.ranks))]
        for rank, node in zip(sorted(absent), sorted(nodes + lost), strict=False):
            if rank not in self._ranks.missing:
                self._ranks.cancel_reservation(rank, node, finished=not lost)
        while self._launched:
            _, (_, answer) = self._launched.popitem()
            answer(meta.Finished())

    def _review(self) -> None:
        if joined := self._at("joined"):
            if sum(report.local_size for report in joined.values()) >= self._size:
                self._release(joined)
        elif self._waiting and self._waiting.keys() >= set(self._live_nodes()):
            self._release(self._at("lingering") or self._at("exited"))

    def _at(self, stage: str) -> dict[int, meta.HostReport]:
        return {node: report for node, (report, _) in self._waiting.items() if report.stage == stage}

    def _release(self, reports: dict[int, meta.HostReport]) -> None:
        # The coordinator has the lowest number.  It comes last, because the answer may shut it down.
        answers = [self._waiting.pop(node)[1] for node in sorted(reports, reverse=True)]

        def answer_all() -> None:
            for answer in answers:
                answer(meta.Finished())

        self._ranks.reserve_all([rank for report in reports.values() for rank in report.ranks], answer_all)
