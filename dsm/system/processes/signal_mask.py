"""The signal mask of the threads that dsm starts in a program."""

import signal

#: Signals that report a fault in the thread itself.  If they were blocked, a fault would kill the process.
_FAULTS = {
    signal.SIGSEGV,
    signal.SIGSYS,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGTRAP,
    signal.SIGABRT,
}


def block_signals() -> None:
    """Block signals in the calling thread, so that Ctrl-C wakes the main thread, which handles it."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - _FAULTS)
