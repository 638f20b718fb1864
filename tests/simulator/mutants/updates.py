"""Mutants of the update protocol.  Each replaces text in a C file, which is then compiled for the simulator."""

from __future__ import annotations

import ctypes
import functools
import re
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from dsm import _native
from dsm._native import ffi, lib
from dsm.protocol.coherence.updates import node, region, waits
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutant, Mutants
from simulator.updates import barrier

_NATIVE = Path(_native.__file__).parent
_FILES = [it for it in sorted(_NATIVE.glob("updates/*.c")) if it.name != "driver.c"]
_FILES += [_NATIVE / "release/diff.c", _NATIVE / "system/os.c"]
_COMPILER = ["cc", "-std=c11", "-D_GNU_SOURCE", "-DDSM_PLAIN", "-w", "-fPIC", f"-I{_NATIVE}"]


@functools.cache
def _unchanged():
    """Return a directory with the object files of the real code."""
    folder = tempfile.TemporaryDirectory()
    subprocess.run([*_COMPILER, "-c", *_FILES], cwd=folder.name, check=True)
    return folder


@functools.cache
def _compiled(file, old, new):
    """Return an object like `lib`, with the functions of the changed protocol."""
    pattern = r"\s+".join(map(re.escape, old.split()))
    source, count = re.subn(pattern, lambda _: new, (_NATIVE / "updates" / file).read_text())
    assert count == 1, f"{file} does not contain this exactly once: {old}"
    folder = Path(_unchanged().name)
    objects = [it for it in folder.glob("*.o") if it.stem != Path(file).stem]
    with tempfile.NamedTemporaryFile(dir=folder, suffix=".so") as library:
        command = [*_COMPILER, "-shared", "-Wl,-Bsymbolic", "-o", library.name, *objects, "-xc", "-"]
        subprocess.run(command, input=source, text=True, check=True)
        loaded = ctypes.CDLL(library.name)
    functions = {name: getattr(lib, name) for name in dir(lib)}
    for name in (name for name in functions if hasattr(loaded, name)):
        address = ctypes.cast(getattr(loaded, name), ctypes.c_void_p).value
        functions[name] = ffi.cast(ffi.typeof(ffi.addressof(lib, name)), address)
    return SimpleNamespace(**functions)


class SourceMutant(Mutant):
    """A deliberate bug in C."""

    def __init__(self, name, about, rules, conditions, change):
        super().__init__(name, about, rules, conditions)
        self._change = change

    @contextmanager
    def active(self):
        with ExitStack() as patches:
            for module in (node, region, waits, barrier):
                patches.enter_context(mock.patch.object(module, "lib", _compiled(*self._change)))
            yield


mutant = Mutants()


def _add(rule, name, about, *change, **conditions):
    mutant[name] = SourceMutant(name, about, (rule,), conditions, change)


# fmt: off
_add(71, "markers-not-awaited", "The owner sends a page while another writer's change is on its way to it",
     "owner.c", "it->is_announced && is_empty(&missing)", "it->is_announced")
_add(71, "sent-without-receivers", "A release does not wait until the directory has named the subscribers",
     "writer.c", "flags & DSM_IS_WRITER)) return false;", "flags & DSM_IS_WRITER)) {}")
_add(72, "frame-sent-instead-of-twin", "A new subscriber gets a change that is undone before its release",
     "owner.c", "struct dsm_twin *twin = region->copies[page].twin;", "struct dsm_twin *twin = NULL;")
_add(72, "sent-before-revocation", "The owner sends a page without a twin while a worker can write to it",
     "owner.c", "is_due && !is_settled(updates, it->run)", "false")
_add(72, "twin-ended-before-revocation", "A twin ends while a worker can still write to its page",
     "writer.c", "return updates->host.is_revoked(twin->region, twin->page, 1, DSM_READ);", "return true;")
_add(73, "departure-overtakes-join", "The directory lets an owner leave before a new subscriber has the page",
     "directory.c", "if (has_joins(updates, run)) { *ADD", "if (false) { *ADD")
_add(73, "joining-node-becomes-owner", "After a death, a node that has no copy yet becomes the owner",
     "directory.c", "exclude_joining(updates, &part, &holders);", "", faults=AlwaysFaults)
_add(74, "left-with-twin", "A node unsubscribes before it has sent its changes",
     "subscriber.c", "if (copy->twin || (copy->flags", "if ((copy->flags")
_add(74, "left-before-acknowledgement", "A writer unsubscribes while its changes are in flight",
     "subscriber.c", "&& !dsm_is_released(updates)", "&& false")
_add(74, "left-while-mapped", "A node unsubscribes while a worker can still read its copy",
     "subscriber.c", "!updates->host.is_revoked(run.region, page, 1, DSM_NONE)", "false")
_add(75, "early-change-dropped", "A change that overtakes its page is lost",
     "receiver.c", "== SHARED && !is_included", "== SHARED && false")
_add(75, "early-change-acknowledged", "A change is acknowledged before its page has arrived",
     "receiver.c", "!peer->is_owed_ack || peer->early", "!peer->is_owed_ack")
_add(75, "early-change-repeated", "A change of an earlier round replaces a later one in the arriving page",
     "receiver.c", "precedes(it->round, round)", "false")
_add(95, "never-behind", "A node acts on messages from the next step before it has this step's updates",
     "rounds.c", "return updates->round.stage != NO_ROUND &&", "return false &&")
_add(95, "served-while-behind", "A node that lacks a round's updates handles other nodes' messages",
     "updates.c", "if (!dsm_is_behind(updates)) return false;", "return false;")
_add(96, "counted-update-unconfirmed", "A release relies on a round that has not ended",
     "writer.c", "release->receivers = release->unconfirmed;", "")
_add(96, "cancelled-round-not-drained", "After a recall, a node does not wait for the round's updates",
     "rounds.c", "updates->round.awaited = updates->round.acknowledged;", "updates->round.awaited = (nodes_t){0};")
_add(97, "racing-changes-unordered", "Changes of one byte take effect in their order of arrival",
     "receiver.c", "is_late ? kept : NULL", "NULL")
_add(97, "timestamps-not-sent", "A new subscriber does not learn which bytes have recent timestamps",
     "receiver.c", "if (length) dsm_send(updates, node, dsm_about(CHANGES", "if (false) dsm_send(updates, node, dsm_about(CHANGES")
# fmt: on
