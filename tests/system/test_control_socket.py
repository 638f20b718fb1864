"""The socket between a worker and its manager."""

import socket

from dsm.system.network import control_socket


def test_the_last_request_arrives_although_the_worker_left_an_answer_unread():
    manager, worker = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with manager:
        with worker:
            manager.send(b"answer")
            worker.send(b"leave")
        assert [control_socket.receive_call(manager) for _ in range(2)] == [b"leave", b""]
