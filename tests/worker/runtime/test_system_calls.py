"""System calls on absent pages behave as they do on ordinary memory."""

import ctypes
import errno
import mmap
import os
import pickle
import select
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import dsm
from dsm.worker.runtime import system_calls

#: More than two pieces of the shim, and not a multiple of anything.
LARGE = (2 << 20) + 4099
#: Its length does not divide a piece, so pieces in the wrong place are noticed.
PATTERN = bytes(range(251))
DATA = (PATTERN * (LARGE // len(PATTERN) + 1))[:LARGE]

libc = ctypes.CDLL(None, use_errno=True)


@pytest.fixture(params=["shared", "ordinary"])
def memory(request, node):
    """Make untouched buffers.  The run on ordinary memory proves that a test describes the kernel."""

    def make(fill):
        if request.param == "shared":
            return node.region(None, LARGE, fill=fill, page_size=65536).buffer
        return memoryview(bytearray(DATA if fill else LARGE))

    return make


@pytest.fixture
def source(memory):
    return memory(PATTERN)


@pytest.fixture
def target(memory):
    return memory(0)


@pytest.fixture
def file(tmp_path):
    with open(tmp_path / "file", "w+b", buffering=0) as opened:
        yield opened.fileno()


@pytest.fixture
def pair(request):
    ours, theirs = socket.socketpair(type=getattr(request, "param", socket.SOCK_STREAM))
    with ours, theirs:
        yield ours, theirs


@pytest.fixture
def pipe():
    read, write = os.pipe()
    with open(read, "rb", buffering=0) as reader, open(write, "wb", buffering=0) as writer:
        yield reader, writer


@pytest.fixture
def background():
    with ThreadPoolExecutor() as pool:
        yield pool.submit


def position(file):
    return os.lseek(file, 0, os.SEEK_CUR)


def c_call(name, fd, buffer, *rest):
    """Call libc directly, because Python repeats interrupted calls; return the count or minus errno."""
    array = (ctypes.c_char * len(buffer)).from_buffer(buffer)
    count = getattr(libc, name)(fd, array, *map(ctypes.c_long, (len(buffer), *rest)))
    return count if count >= 0 else -ctypes.get_errno()


def split(buffer):
    return [buffer[:1], buffer[1:1], buffer[1 : len(buffer) // 2 + 1], buffer[len(buffer) // 2 + 1 :]]


# -- files -----------------------------------------------------------------------------------------------


def test_numpy_and_pickle_save_an_untouched_array(node, tmp_path):
    np.save(tmp_path / "a.npy", node.array(None, 100_000, fill=3))
    with open(tmp_path / "a.pickle", "wb") as file:
        pickle.dump(node.array(None, 100_000, fill=4), file, protocol=5)
    assert np.load(tmp_path / "a.npy").tolist() == [3] * 100_000
    assert pickle.loads((tmp_path / "a.pickle").read_bytes()).tolist() == [4] * 100_000


@pytest.mark.parametrize("size", [0, 1, 1 << 20, LARGE])
@pytest.mark.parametrize("vectored", [False, True])
def test_write_and_read_move_everything_and_advance_the_position(source, target, file, size, vectored):
    source, part = source[:size], target[:size]
    assert (os.writev(file, split(source)) if vectored else os.write(file, source)) == size == position(file)
    os.lseek(file, 0, os.SEEK_SET)
    assert (os.readv(file, split(part)) if vectored else c_call("read", file, part)) == size == position(file)
    assert bytes(target) == DATA[:size] + bytes(LARGE - size)


@pytest.mark.parametrize("vectored", [False, True])
def test_calls_with_an_offset_keep_the_position(source, target, file, vectored):
    assert (os.pwritev(file, split(source), 7) if vectored else os.pwrite(file, source, 7)) == LARGE
    assert (os.preadv(file, split(target), 9) if vectored else c_call("pread", file, target, 9)) == LARGE - 2
    assert position(file) == 0
    assert bytes(target) == DATA[2:] + bytes(2)


def test_shared_and_ordinary_buffers_mix_in_one_call(source, file):
    assert os.writev(file, [b"head", source, b"tail"]) == LARGE + 8
    assert os.pread(file, 2 * LARGE, 0) == b"head" + DATA + b"tail"


def test_an_offset_of_minus_one_means_the_position_of_the_file(source, file):
    """`os.pwritev` cannot show this in a Python that was built for a C library without pwritev2."""
    os.write(file, b"head")
    vector = (ctypes.c_size_t * 2)(np.frombuffer(source, np.uint8).ctypes.data, LARGE)
    assert libc.pwritev2(file, vector, 1, ctypes.c_long(-1), 0) == LARGE
    assert os.pread(file, 2 * LARGE, 0) == b"head" + DATA


def test_appended_records_do_not_mix(source, tmp_path, background):
    with open(tmp_path / "log", "ab", buffering=0) as log:
        assert [each.result() for each in [background(log.write, source) for _ in range(4)]] == [LARGE] * 4
    assert (tmp_path / "log").read_bytes() == DATA * 4


def test_errors_of_the_kernel_arrive(source, pipe):
    assert c_call("write", -1, source) == -errno.EBADF
    assert c_call("pwrite", pipe[1].fileno(), source, 0) == -errno.ESPIPE
    with open("/dev/full", "wb") as full, pytest.raises(OSError, match="No space"):
        os.writev(full.fileno(), [source])


def test_an_invalid_buffer_beside_a_valid_one_is_a_bad_address(source, file):
    with mmap.mmap(-1, 4096, prot=0) as forbidden, pytest.raises(OSError, match="Bad address"):
        os.writev(file, [forbidden, source])


# -- pipes and sockets -----------------------------------------------------------------------------------


def test_a_read_returns_the_data_that_has_arrived(target, pair):
    ours, theirs = pair
    theirs.send(b"abc")
    assert ours.recv_into(target[5:], 0, socket.MSG_PEEK) == ours.recv_into(target) == 3
    assert bytes(target[:9]) == b"abc\0\0abc\0"
    with pytest.raises(BlockingIOError):
        ours.recv_into(target, 0, socket.MSG_DONTWAIT)


def test_blocking_calls_move_everything(source, target, pair, background):
    ours, theirs = pair
    sent = background(theirs.send, source)
    assert ours.recv_into(target, 0, socket.MSG_WAITALL) == sent.result() == LARGE
    assert bytes(target) == DATA


def test_a_write_that_must_not_block_returns_a_short_count(source, pair):
    ours, theirs = pair
    ours.setblocking(False)
    count = ours.send(source)
    with pytest.raises(BlockingIOError):
        ours.send(source)
    assert 0 < count < LARGE and theirs.recv(LARGE) == DATA[:count]


@pytest.mark.parametrize("pair", [socket.SOCK_DGRAM, socket.SOCK_SEQPACKET], indirect=True)
def test_datagrams_stay_whole(source, target, pair):
    ours, theirs = pair
    assert (ours.send(source[:150_000]), ours.sendmsg(split(source[:100]))) == (150_000, 100)
    assert theirs.recv_into(target[20:]) == 150_000
    assert theirs.recvmsg_into([target[:10]], 0, socket.MSG_TRUNC)[::2] == (100, socket.MSG_TRUNC)
    assert bytes(target[:150_021]) == DATA[:10] + bytes(10) + DATA[:150_000] + bytes(1)
    with pytest.raises(OSError, match="too long"):
        ours.send(source)


def test_addresses_are_passed_in_both_directions(source, target):
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        address = udp.getsockname()
        assert udp.sendto(source[:9], address) == udp.sendmsg([source[:9]], [], 0, address) == 9
        assert udp.recvfrom_into(target) == (9, address)
        assert udp.recvmsg_into([target]) == (9, [], 0, address)


def test_a_descriptor_is_sent_once(source, target, pair, background):
    ours, theirs = pair
    sent = background(socket.send_fds, theirs, [source], [theirs.fileno()])
    done, ancillary = 0, []
    while done < LARGE:
        count, more, _, _ = ours.recvmsg_into([target[done:]], 100, socket.MSG_WAITALL)
        done, ancillary = done + count, ancillary + more
    [(_, _, descriptor)] = ancillary
    os.close(int.from_bytes(descriptor, sys.byteorder))
    assert sent.result() == LARGE and bytes(target) == DATA


# -- signals ---------------------------------------------------------------------------------------------


@pytest.fixture
def signals():
    """The SIGUSR1 and SIGPIPE signals that arrive."""
    seen = []
    numbers = (signal.SIGUSR1, signal.SIGPIPE)
    before = {number: signal.signal(number, lambda number, _: seen.append(number)) for number in numbers}
    yield seen
    for number, handler in before.items():
        signal.signal(number, handler)


def test_a_signal_interrupts_a_call_that_waits(source, target, pipe, signals, background):
    reader, writer = pipe
    over = threading.Event()

    def interrupt():
        while not over.wait(0.005):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    background(interrupt)
    read, written = c_call("read", reader.fileno(), target), c_call("write", writer.fileno(), source)
    over.set()
    assert read == -errno.EINTR
    assert 0 < written < LARGE and reader.read(LARGE) == DATA[:written]


def test_only_a_call_that_sends_nothing_raises_sigpipe(source, pair, signals, background):
    ours, theirs = pair
    background(lambda: (select.select([theirs], [], []), theirs.shutdown(socket.SHUT_RDWR)))
    assert 0 < os.write(ours.fileno(), source) < LARGE and signals == []
    assert c_call("write", ours.fileno(), source) == -errno.EPIPE and signals == [signal.SIGPIPE]


# -- pins, closed memory, DSM_SYSCALLS -------------------------------------------------------------------


def test_calls_on_pinned_pages_work(node, file):
    source, target = node.region(None, LARGE, fill=PATTERN), node.region(None, LARGE)
    with node.pin(source, write=False), node.pin(target):
        assert os.write(file, source.buffer) == os.preadv(file, [target.buffer], 0) == LARGE
    assert bytes(target.buffer) == DATA


def test_a_destroyed_array_is_a_bad_address_and_the_file_stays_as_it_was(node, file):
    array = node.array(None, 100, "u1")
    node.destroy(array)
    os.pwrite(file, b"old", 0)
    assert c_call("write", file, array) == c_call("read", file, array) == -errno.EFAULT
    assert os.read(file, 100) == b"old"


def test_a_large_call_needs_little_private_memory(run_worker):
    result = run_worker("""
import dsm, os, resource
a = dsm.attach().array(None, 64 << 20, "u1", page_size=2 << 20)
mapped = int(open("/proc/self/statm").read().split()[0]) * 4096
resource.setrlimit(resource.RLIMIT_AS, (mapped + (8 << 20), -1))
print(os.write(os.open("/dev/null", os.O_WRONLY), a) >> 20)
""")
    assert result.stdout == "64\n", result.stderr


def test_children_of_a_worker_do_io(node, run_worker):
    array = node.array("inherited", 5, "u1", fill=ord("x"))
    assert subprocess.run(["cat"], input=array.data, capture_output=True).stdout == b"xxxxx"
    result = run_worker("""
import dsm, os
def filters():
    return [line for line in open("/proc/self/status") if line.startswith("Seccomp")]
before = filters()
a = dsm.attach().open("inherited")
if os.fork():
    os.wait()
os.write(1, a)
assert filters() == before
""")
    assert (result.returncode, result.stdout) == (0, "x" * 10), result.stderr


def test_when_switched_off_calls_need_a_pin_and_errors_say_so(run_worker):
    program = """
import dsm, os, threading
node = dsm.attach()
with node.pin(node.array(None, 3, "u1", fill=ord("x"))) as pinned:
    os.write(1, pinned)
a = node.array(None, 100)
thread = threading.Thread(target=os.writev, args=(1, [a]))
thread.start()
thread.join()
os.write(1, a)
"""
    result = run_worker(program, env={"DSM_SYSCALLS": "off"})
    assert (result.returncode, result.stdout) == (1, "xxx")
    assert result.stderr.count("Bad address") == result.stderr.count("DSM_SYSCALLS is off") == 2


def test_other_errors_get_no_note():
    error = FileNotFoundError(2, "No such file")
    system_calls.explain(error)
    assert not hasattr(error, "__notes__")


def test_the_hooks_call_the_previous_ones(tmp_path):
    program = """
import sys
sys.excepthook = lambda *what: print("mine", what[0].__name__)
import dsm
with dsm.attach():
    pass
raise KeyError
"""
    path = tmp_path / "program.py"
    path.write_text(program)
    environment = {name: value for name, value in os.environ.items() if name != "DSM_NODE"}
    result = subprocess.run(
        [sys.executable, str(path)], env=environment, capture_output=True, text=True, timeout=30
    )
    assert result.stdout == "mine KeyError\n", result.stderr


def test_a_pin_is_used_once_at_a_time(node):
    pin = node.pin(node.array(None, 10))
    with pin, pytest.raises(dsm.UsageError, match="same pin twice"):
        pin.__enter__()
    with pin as array:
        array[:] = 1


def test_attach_works_after_an_invalid_setting_was_corrected(run_worker):
    program = """
import dsm, os
try:
    dsm.attach()
except dsm.UsageError as error:
    print(error, flush=True)
del os.environ["DSM_SYSCALLS"]
os.write(1, dsm.attach().array(None, 3, "u1", fill=ord("x")))
"""
    result = run_worker(program, env={"DSM_SYSCALLS": "maybe"})
    assert result.stdout == "DSM_SYSCALLS is 'maybe'; it must be on or off\nxxx", result.stderr
