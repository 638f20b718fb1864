"""The socket through which a rank of `dsm run`, or a descendant of one, reaches its launcher.

It is a local SOCK_SEQPACKET socket of the launcher or, on another host, of its agent.  A process opens a
new connection for each report or prompt.  A message is text: a verb, the rank and any arguments.

===========================  ===========================================================================
message                      meaning
===========================  ===========================================================================
``debug RANK``               Asks for the debugger's prompt.  Any answer grants it; closing the
                             connection ends it.
``line RANK``                At the prompt, asks for a line of input.  The answer is `ANSWER` and the
                             line, which is empty at the end of the input.
``blocked RANK MAIN STAMP``  No thread of the process can continue by itself.  MAIN is 1 for the rank's
                             own process.  STAMP changes whenever one of its waits ends.
===========================  ===========================================================================
"""

import contextlib
import os
import socket

from dsm.base.settings import LAUNCHER_SOCKET
from dsm.system.processes.manager_process import peer_of

#: The start of every answer, because an empty message would look like the end of the connection.
ANSWER = b">"
#: The longest line of input; longer ones arrive in pieces.
MAX_LINE_BYTES = 4096
#: Seconds between the reports of a blocked process, and before the first one.  Most waits are shorter.
BLOCKED_REPORT_S = 2.0


def connect(*, blocking: bool) -> socket.socket | None:
    """Connect to the launcher of this process's rank; return None if it cannot be reached."""
    if name := os.environ.get(LAUNCHER_SOCKET, "").partition(" ")[0]:
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            connection = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            connection.setblocking(blocking)
            connection.connect(f"\0{name}")
            if peer_of(connection)[1] == os.geteuid():
                stack.pop_all()
                return connection
    return None


def send(connection: socket.socket, verb: str, *arguments: int) -> None:
    """Send a message.  If the launcher has exited, the next receive reports that."""
    rank = os.environ.get(LAUNCHER_SOCKET, "").partition(" ")[2]
    with contextlib.suppress(OSError):
        connection.send(" ".join([verb, rank, *map(str, arguments)]).encode(), socket.MSG_NOSIGNAL)
