"""A site's certificate authority, and two ways to record the traffic of a test's own nodes."""

import contextlib
import os
import socket
import socketserver
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from dsm.protocol.wire.address import parse_address, show_address
from dsm.system.network.sockets import shut_down, tune

PATTERN = b"a known pattern!"
PEM = serialization.Encoding.PEM


class Authority:
    def __init__(self, directory):
        self._directory = directory
        self._key, self._name = _subject()
        self.path = self._sign(self._key, self._name, days=1)

    def issue(self, days=1, password=None):
        """Return the variables for a new certificate that expires in `days`."""
        key, name = _subject()
        cipher = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
        return {
            "DSM_TLS_CERT": self._sign(key, name, days),
            "DSM_TLS_KEY": self._write(key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, cipher)),
            "DSM_TLS_CA": self.path,
        }

    def _sign(self, key, name, days):
        end = datetime.now(UTC) + timedelta(days)
        serial = x509.random_serial_number()
        draft = x509.CertificateBuilder(self._name, name, key.public_key(), serial)
        draft = draft.not_valid_before(end - timedelta(2)).not_valid_after(end)
        draft = draft.add_extension(x509.BasicConstraints(key is self._key, None), critical=True)
        return self._write(draft.sign(self._key, hashes.SHA256()).public_bytes(PEM))

    def _write(self, data):
        path = self._directory / f"{os.urandom(4).hex()}.pem"
        path.touch(0o600)
        path.write_bytes(data)
        return str(path)


def _subject():
    return ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={os.urandom(4).hex()}")


_CAPTURE = """
import select, socket, sys
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
wire.bind((sys.argv[1], 0))
print(flush=True)
packets = []
while wire in select.select([wire, sys.stdin], [], [])[0]:
    packets.append(wire.recv(1 << 17))
sys.stdout.buffer.write(b"".join(packets))
"""


@contextlib.contextmanager
def captured_packets(hosts, interface="net0"):
    """Yield a buffer that gets the packets of a simulated host's interface when the block ends."""
    command, packets = [*hosts.command(0), sys.executable, "-c", _CAPTURE, interface], bytearray()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as capture:
        try:
            assert capture.stdout.readline(), "cannot capture packets"
            yield packets
        finally:
            packets += capture.communicate()[0]


@contextlib.contextmanager
def recording_proxy(target):
    """Yield a loopback address that leads to `target`, and the bytes of each connection and direction."""
    streams, sockets = [], []

    def copy(source, sink):
        streams.append(stream := bytearray())
        sockets.append(source)
        with contextlib.suppress(OSError):
            tune(sink)
            while data := source.recv(1 << 16):
                stream += data
                sink.sendall(data)
        shut_down(sink)

    def serve(client, *_):
        with socket.create_connection(parse_address(target)) as server:
            answers = threading.Thread(target=copy, args=(server, client))
            answers.start()
            copy(client, server)
            answers.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), serve) as proxy:
        thread = threading.Thread(target=proxy.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield show_address(*proxy.server_address), streams
        finally:
            proxy.shutdown()
            thread.join()
            for sock in sockets:
                shut_down(sock)
