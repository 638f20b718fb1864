"""Attaches a rank of a job that a launcher such as srun runs on several hosts.

On each host, the first rank to bind the node's address starts the node.  The host of rank 0 starts the first
node.  Its join token reaches the other hosts by a broadcast if the program has initialized mpi4py, and
otherwise through a file or, if that fails, through the launcher (`bootstrap_channels`).
`dsm.manager.workers.job_host` takes over from there.

Ranks in separate user namespaces cannot read each other's variables, so a rank may not know that it is on the
host of rank 0.  Therefore rank 0 also binds a *beacon* while it attaches.

Only the ranks that start a node or broadcast import the modules for join tokens, so the others start faster.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import sys
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from dsm._native import check, lib
from dsm.base.limits import MAX_CONTROL_BYTES
from dsm.base.settings import settings
from dsm.errors import DSMError, NodeLostError, UsageError, error_for, status_of
from dsm.protocol.wire import control
from dsm.system.processes.manager_process import HostPlan, ManagerStart, claim_address, peer_of
from dsm.system.processes.progress import SharedDeadline
from dsm.worker.discovery import launchers
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.fault_errors import Raiser
from dsm.worker.runtime.process_tree import Place

if TYPE_CHECKING:
    from dsm.system.join_token import JoinToken
    from dsm.worker.discovery.bootstrap import BootstrapChannel

#: The part of the timeout for reaching the first node.  A host that cannot reach it thus reports the reason
#: before the other hosts fail and the launcher kills the job.
_REACH_SHARE = 0.8
#: Under Slurm, the hosts rely on the home directory alone for this part of the timeout, up to these seconds.
_FILE_SHARE, _FILE_S = 0.4, 10.0
_BROADCAST_BYTES = 1 << 14
#: The prefix of a broadcast that carries rank 0's error instead of a join token.
_FAILED = b"!"
_SHORTEST_PAUSE_S, _LONGEST_PAUSE_S = 0.002, 0.25
#: Seconds for one attempt to reach the addresses in a file, which may be stale.
_ATTEMPT_S = 4.0
#: Seconds that one step may take even after the deadline.
_GRACE_S = 1.0
#: Seconds after the deadline for which a rank waits for its node's answer, which explains a failure best.
_ANSWER_GRACE_S = 3.0


class Rendezvous:
    """One rank's search for the other hosts of its job."""

    def __init__(self, job: launchers.LaunchedJob, place: Place) -> None:
        self._job = job
        self._place = place
        self._began, timeout_s = time.monotonic(), settings.join_timeout
        self._deadline = SharedDeadline(self._began + timeout_s, timeout_s, self._progress_file)
        self._left_to_reach_s = partial(self._deadline.left_s, timeout_s * (_REACH_SHARE - 1))
        channel = settings.rendezvous
        self._uses_file = channel != "launcher"
        #: When to start using the launcher's channel.
        self._bootstrap_time = self._began + self._bootstrap_delay(channel, timeout_s)
        #: Deletes the copies of the join token after a failure, when there may be no node to delete them.
        self._cleanup = contextlib.ExitStack()
        #: Why a channel has failed, to explain a timeout.
        self._problems: dict[str, str] = {}
        self._beacon = f"\0rank-0-of-{place.address}"

    def _progress_file(self) -> str:
        """Return the file through which a host with a slow manager asks the other ranks to wait."""
        from dsm.worker.discovery import token_file

        try:
            name = f"{launchers.cluster_wide_name(self._job)} progress"
        except UsageError:  # a broadcast works without that name
            name = self._place.address
        return token_file.local_copy(name) if settings.rendezvous == "launcher" else token_file.path_for(name)

    def _bootstrap_delay(self, channel: str | None, timeout_s: float) -> float:
        if not self._job.has_bootstrap_channel:
            return math.inf
        if self._place.guest and self._job.command != "srun":  # only the rank itself may use PMI or PMIx
            return math.inf
        if channel:
            return math.inf if self._uses_file else 0
        if self._job.command == "srun":
            return min(timeout_s * _FILE_SHARE, _FILE_S)
        # PMI and PMIx restrict later use of MPI, and a late host looks like one with its own home directory.
        # So use them only when the job would otherwise fail.
        return timeout_s * _REACH_SHARE

    def attach(self, raiser: Raiser) -> Attachment:
        """Attach to this host's node, once all hosts have joined."""
        job = self._job
        try:
            if settings.metadata == "etcd":
                raise UsageError(
                    "DSM_METADATA=etcd asks for a private etcd, which other hosts cannot reach. Set it to "
                    "etcd://HOST:PORT, or unset it"
                )
            world = self._mpi_world()
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as beacon:
                with contextlib.suppress(OSError):  # another process of the rank has bound it
                    if job.rank == 0:
                        beacon.bind(self._beacon)
                found = self._meet(raiser, None if world is None else self._broadcast(world))
        except DSMError as error:
            self._cleanup.close()
            who = f"rank {job.rank} of this {job.command} job on host {socket.gethostname()}"
            reasons = "\n".join([str(error), *self._problems.values()])
            raise error_for(status_of(error), f"cannot attach {who}: {reasons}") from None
        finally:
            self._deadline.close()
        if launchers.may_kill_idle_hosts(job) and not self._place.guest:
            try:
                (fd,) = found.session.call(control.Linger(), control.Done)[1].take(1)
                check(lib.dsm_linger_at_exit(fd), "register an exit function")
            except BaseException:
                found.close(failed=True)
                raise
        return found

    def _meet(self, raiser: Raiser, join_token: JoinToken | None) -> Attachment:
        for _ in self._attempts(self._deadline.left_s):
            if listener := claim_address(self._place.address):
                with _sharing_errors(listener):
                    self._start_node(listener, join_token)
            # A connection is refused while the address is bound, but not listening yet.
            with contextlib.suppress(ConnectionRefusedError, TimeoutError):
                return Attachment(self._place, raiser, partial(self._deadline.left_s, _ANSWER_GRACE_S))
        raise NodeLostError(
            f"no manager answered at {self._place.address} in time. Check whether the manager, or the rank "
            "that starts it, is stopped or has failed. To wait longer, set DSM_JOIN_TIMEOUT"
        )

    def _attempts(self, left_s: Callable[[], float]) -> Iterator[None]:
        """Yield at least once, and then after growing pauses while time is left."""
        yield
        while left_s() > 0:
            time.sleep(min(_SHORTEST_PAUSE_S + (time.monotonic() - self._began) / 50, _LONGEST_PAUSE_S))
            yield

    def _start_node(self, listener: socket.socket, received: JoinToken | None) -> None:
        from dsm.system.join_token import start_first, start_joining
        from dsm.system.network.interfaces import find_route
        from dsm.worker.discovery import token_file

        if not self._uses_file and not self._job.has_bootstrap_channel:
            raise UsageError(f"this launcher cannot use DSM_RENDEZVOUS=launcher. {token_file.ADVICE}")
        if not self._uses_file and self._bootstrap_time == math.inf:
            raise UsageError(
                "a child process cannot use DSM_RENDEZVOUS=launcher. Call dsm.attach() before you start "
                "child processes, or set DSM_RENDEZVOUS to a directory that all hosts share"
            )
        name = "" if received else launchers.cluster_wide_name(self._job)
        path = token_file.path_for(name)
        copies = [token_file.local_copy(name)] if name and self._job.command == "srun" else []
        self._cleanup.callback(token_file.remove, copies)
        is_first_host = received is None and launchers.is_first_host(self._job)
        failure: DSMError = NodeLostError(
            f"no join token from the host of rank 0 arrived {f'at {path} ' if self._uses_file else ''}in "
            f"time. Check rank 0 for errors. {token_file.ADVICE}. If the hosts attach at very different "
            "times, raise DSM_JOIN_TIMEOUT"
        )
        for _ in self._attempts(self._deadline.left_s):
            if is_first_host or (received is None and self._sees_beacon()):
                self._cleanup.callback(token_file.remove, [path])
                with self._manager(listener, [path, *copies]) as start:
                    self._publish_token(start_first(start), path)
                return
            if join_token := received or self._look_up(path):
                seconds = min(_ATTEMPT_S, max(round(self._left_to_reach_s(), 1), _GRACE_S))
                try:
                    route = find_route(list(join_token.addresses), os.environ, seconds)
                except NodeLostError as error:
                    failure = NodeLostError(f"{error} (the first node is on {join_token.host})")
                    if not self._left_to_reach_s():
                        break
                    continue
                with self._manager(listener, copies) as start:
                    start_joining(join_token, route, start)
                return
        raise failure

    def _sees_beacon(self) -> bool:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            return sock.connect_ex(self._beacon) == 0

    def _publish_token(self, join_token: JoinToken, path: str) -> None:
        from dsm.worker.discovery import token_file

        self._use_file(lambda: token_file.write(path, join_token))
        if self._bootstrap_time < math.inf:
            for _ in self._attempts(lambda: self._bootstrap_time - time.monotonic()):
                if self._uses_file and not os.path.exists(path):  # all hosts have joined
                    return
            self._ask_launcher(lambda bootstrap_channel: bootstrap_channel.send(join_token, self._cleanup))

    def _look_up(self, path: str) -> JoinToken | None:
        from dsm.worker.discovery import token_file

        found = self._use_file(lambda: token_file.read(path))
        if found is None and time.monotonic() >= self._bootstrap_time:
            return self._ask_launcher(lambda bootstrap_channel: bootstrap_channel.receive())
        return found

    def _use_file(self, action: Callable[[], JoinToken | None]) -> JoinToken | None:
        try:
            return action() if self._uses_file else None
        except UsageError as error:
            if self._bootstrap_time == math.inf:
                raise
            self._uses_file, self._bootstrap_time, self._problems["file"] = False, self._began, str(error)
            return None

    def _ask_launcher(self, action: Callable[[BootstrapChannel], JoinToken | None]) -> JoinToken | None:
        from dsm.worker.discovery.bootstrap import bootstrap_channel_of

        if self._job.command == "mpirun" and not settings.rendezvous:
            warnings.warn(
                "the job's hosts did not meet through the home directory, so dsm uses PMIx, which rules out "
                "a later MPI_Init. Initialize MPI before attaching, or set DSM_RENDEZVOUS to a shared "
                "directory. If the program does not use MPI, set DSM_RENDEZVOUS=launcher",
                RuntimeWarning,
                stacklevel=1,
            )
        try:
            return action(bootstrap_channel_of(self._job))
        except OSError as error:
            self._problems["launcher"] = f"{self._job.command} cannot pass the join token on: {error}"
            return None

    @contextlib.contextmanager
    def _manager(self, listener: socket.socket, files: Sequence[str] = ()) -> Iterator[ManagerStart]:
        job = self._job
        assert job.daemon is not None
        # Only Open MPI's daemon outlives the ranks of all hosts, so only there can the node wait for it.
        variable = "" if job.command == "mpirun" else job.rank_variable
        shared, path, ranks = self._deadline, self._progress_file(), launchers.local_size(job)
        plan = HostPlan(job.daemon, variable, ranks, shared.deadline, [*files, path], shared.timeout_s, path)
        options = ["--ranks", str(job.size), "--host-plan", msgspec.json.encode(plan).decode()]
        options += ["--rank-variable", job.rank_variable]
        with listener.dup() as copy:
            yield ManagerStart(options, copy, deadline=shared)

    def _mpi_world(self) -> Any:
        """Return mpi4py's communicator of all ranks if the join token travels through it, otherwise None."""
        mpi = sys.modules.get("mpi4py.MPI")
        if mpi is None or self._place.guest or settings.rendezvous:
            return None
        if not mpi.Is_initialized() or mpi.Is_finalized():
            return None
        may_call = mpi.Is_thread_main() or mpi.Query_thread() == mpi.THREAD_MULTIPLE
        return mpi.COMM_WORLD if may_call and mpi.COMM_WORLD.Get_size() == self._job.size else None

    def _broadcast(self, world: Any) -> JoinToken | None:
        """Let rank 0 start the first node and invite the others; return None if the node already runs."""
        from dsm.system.join_token import JoinToken, start_first

        buffer = bytearray(_BROADCAST_BYTES)
        failure = None
        if self._job.rank == 0 and (listener := claim_address(self._place.address)):
            try:
                with _sharing_errors(listener), self._manager(listener) as start:
                    text = start_first(start).encode().encode()
            except DSMError as error:
                failure, text = error, (_FAILED + os.fsencode(str(error)))[:_BROADCAST_BYTES]
            memoryview(buffer)[: len(text)] = text
        request = world.Ibcast(buffer, root=0)
        _broadcasts.append((request, buffer))
        while not request.Test():  # MPI makes progress only inside its calls
            if not self._deadline.left_s():
                raise failure or NodeLostError(
                    "the MPI broadcast from rank 0 did not complete in time. With mpi4py, all ranks must "
                    "call dsm.attach() together. Otherwise, set DSM_RENDEZVOUS to a directory that all hosts "
                    "share. To wait longer, set DSM_JOIN_TIMEOUT"
                )
            time.sleep(_SHORTEST_PAUSE_S)
        _broadcasts.pop()
        text = bytes(buffer).rstrip(b"\0")
        if text.startswith(_FAILED):
            raise failure or NodeLostError(f"rank 0 cannot start the first node: {os.fsdecode(text[1:])}")
        return JoinToken.decode(text) if text else None


#: Unfinished broadcasts.  MPI cannot cancel them, and may still write to their buffers.
_broadcasts: list[tuple[object, bytearray]] = []


@contextlib.contextmanager
def _sharing_errors(listener: socket.socket) -> Iterator[None]:
    """Close `listener` after the block.  If the block fails, send its error to the ranks that wait there."""
    with listener:
        try:
            yield
        except DSMError as error:
            listener.setblocking(False)
            with contextlib.suppress(OSError):
                while True:
                    _refuse(listener.accept()[0], error)
            raise


def _refuse(connection: socket.socket, error: DSMError) -> None:
    with connection, contextlib.suppress(OSError):
        if peer_of(connection)[1] == os.geteuid():
            connection.settimeout(_GRACE_S)
            if (number := control.number_of(connection.recv(MAX_CONTROL_BYTES))) is not None:
                failed = control.Failed(status_of(error), str(error))
                connection.send(control.encode(control.Answer(number, failed)))
