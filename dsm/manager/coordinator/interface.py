"""The types with which the coordinator's parts, and the services, answer questions and use regions."""

from collections.abc import Callable
from typing import Any

import msgspec

from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import DSMError, status_of
from dsm.protocol.wire.control import Failed
from dsm.protocol.wire.membership import Reply
from dsm.system.loop import CallLater

#: Identifies a worker in the cluster: (node number, worker number on that node).
WorkerId = tuple[int, int]
Answer = Callable[[Reply], None]
#: ``handler(worker, question, answer)`` calls ``answer(reply)`` once, immediately or later, or raises
#: `DSMError`.
QuestionHandler = Callable[[WorkerId, Any, Answer], None]


class Regions(msgspec.Struct, eq=False):
    """The functions with which a service keeps regions of its own."""

    #: ``create(worker, options, ready, answer)`` creates a region, or raises a `DSMError`.
    create: Callable[[WorkerId, RegionOptions, bool, Answer], None]
    #: ``destroy(number, done)`` destroys a region, and calls `done` once no running worker can access it.
    destroy: Callable[[int, Callable[[], None]], None]
    #: ``when_ready(region, answer)`` answers with `KnownRegion` once the region can be opened, or with
    #: `Failed`.
    when_ready: Callable[[RegionInfo, Answer], None]
    #: ``is_unready(number)`` returns True until the region's creator has filled it.
    is_unready: Callable[[int], bool]
    #: ``after(seconds, callback)`` sets a timer.
    after: CallLater


def refusal(error: DSMError) -> Failed:
    """Return the answer that reports an error."""
    return Failed(status_of(error), str(error))
