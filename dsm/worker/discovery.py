"""Finds the node that this process belongs to.

===================  ==========================================================================
DSM_NODE             what `attach` does
===================  ==========================================================================
not set              start a private manager, and set ``private:@dsm-…`` for child processes
``private:@dsm-…``   join that manager, or start another one if it has ended
``@dsm-…``           join that manager (`dsm run` sets it), or raise `NodeLostError` if it has ended
===================  ==========================================================================
"""

from __future__ import annotations

import os

from dsm.errors import NodeLostError, UsageError
from dsm.manager_process import start_private
from dsm.worker.attachment import Attachment
from dsm.worker.faulterrors import Raiser


def join(raiser: Raiser) -> Attachment:
    place = os.environ.get("DSM_NODE")
    if place:
        private, address = _parse(place)
        try:
            if private:
                return Attachment(address, raiser, private=True)
            return Attachment(address, raiser, *_rank_and_size())
        except (ConnectionError, FileNotFoundError) as error:  # includes NodeLostError
            if not private:
                raise NodeLostError(
                    f"no manager answers at DSM_NODE={place} ({error}): its job has ended. "
                    "Start the program with `dsm run`, or unset DSM_NODE for a private node"
                ) from None
    address = start_private()
    os.environ["DSM_NODE"] = f"private:{address}"
    return Attachment(address, raiser, private=True)


def _parse(place: str) -> tuple[bool, str]:
    """Return whether a value of DSM_NODE is a private node, and the address of its manager."""
    private, address = place.startswith("private:"), place.removeprefix("private:")
    if not address.startswith("@") or len(address) < 2:
        raise UsageError(
            f"cannot attach: DSM_NODE is {place!r}. Set it to '@dsm-…' or 'private:@dsm-…', or unset it"
        )
    return private, address


def _rank_and_size() -> tuple[int | None, int | None]:
    """Return DSM_RANK and DSM_SIZE, None for each that is not set; a size without a rank is ignored."""
    rank = _number("DSM_RANK", 0)
    size = None if rank is None else _number("DSM_SIZE", 1)
    if rank is not None and size is not None and rank >= size:
        raise UsageError(
            f"cannot attach: DSM_RANK is {rank} and DSM_SIZE is {size}. A job of {size} has ranks 0 to "
            f"{size - 1}"
        )
    return rank, size


def _number(variable: str, lowest: int) -> int | None:
    text = os.environ.get(variable)
    if not text:
        return None
    if not text.isdecimal() or int(text) < lowest:
        raise UsageError(
            f"cannot attach: {variable} is {text!r}. Set it to a number from {lowest} up, or unset it"
        )
    return int(text)
