"""Gives each rank, and each item of `Node.map`, its own stream of the global random generators.

Rank 0 continues the serial part's stream.  Whenever the serial part has changed a generator, the other ranks
seed theirs from a hash of its state, their *key*.  A call that draws nothing leaves the generator as it was.
After any other call it differs, so that the program can seed it again in a way that is noticed.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from dsm.worker.compat.import_hooks import when_imported

#: The state of a Mersenne Twister and its position.
_Twister = ctypes.c_char * (625 * 4)


class _Generator(NamedTuple):
    #: This must be fast.
    fingerprint: Callable[[Any], bytes]
    seed: Callable[[Any, bytes], object]
    save: Callable[[Any], Any]
    restore: Callable[[Any, Any], object]


def _twister_at(address: int) -> bytes:
    return _Twister.from_address(address).raw


def _numpy_fingerprint(random: Any) -> bytes:
    bits = random.get_bit_generator()
    return (
        _twister_at(bits.ctypes.state_address) if type(bits) is random.MT19937 else repr(bits.state).encode()
    )


def _numba_states(helper: Any) -> tuple[int, int]:
    return helper.rnd_get_np_state_ptr(), helper.rnd_get_py_state_ptr()


def _seed_numba(helper: Any, seed: bytes) -> None:
    for number, state in enumerate(_numba_states(helper)):
        helper.rnd_seed(state, seed + number.to_bytes(4))


_GENERATORS = {
    "random": _Generator(
        lambda it: _twister_at(id(it._inst) + object.__basicsize__),  # getstate() takes as long as a barrier
        lambda it, seed: it.seed(int.from_bytes(seed)),
        lambda it: it.getstate(),
        lambda it, state: it.setstate(state),
    ),
    "numpy.random": _Generator(
        _numpy_fingerprint,
        lambda it, seed: it.seed(np.frombuffer(seed, np.uint32)),
        lambda it: it.get_state(legacy=False),
        lambda it, state: it.set_state(state),
    ),
    "torch": _Generator(
        lambda it: it.get_rng_state().numpy().tobytes(),
        lambda it, seed: it.default_generator.manual_seed(int.from_bytes(seed[-8:]) >> 1),
        lambda it: it.get_rng_state(),
        lambda it, state: it.set_rng_state(state),
    ),
    "numba._helperlib": _Generator(
        lambda it: b"".join(map(_twister_at, _numba_states(it))),
        _seed_numba,
        lambda it: list(map(it.rnd_get_state, _numba_states(it))),
        lambda it, states: list(map(it.rnd_set_state, _numba_states(it), states)),
    ),
}

#: The seeds for modules that this rank has yet to import.
_waiting: dict[str, bytes] = {}
#: The fingerprints of the generators from which this rank has not drawn since it seeded them.
_fresh: dict[str, bytes] = {}
#: Inside `preserved`: the states to restore.
_saved: list[dict[str, Any]] = []


def fingerprints() -> dict[str, bytes]:
    """Return the state of each imported generator."""
    found, modules = {}, sys.modules
    for name, generator in _GENERATORS.items():
        if name in modules:
            try:
                found[name] = generator.fingerprint(modules[name])
            except AttributeError:  # it is still being imported
                continue
    return found


def keys(states: dict[str, bytes], known: dict[str, bytes]) -> dict[str, bytes]:
    """Return the keys of the generators whose fingerprints are not the `known` ones."""
    return {name: _hash(state) for name, state in states.items() if known.get(name) != state}


def _hash(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=16).digest()


def advance(names: Iterable[str]) -> None:
    """Change the state of generators, because other ranks have used its streams."""
    for name in names:
        generator, module = _GENERATORS[name], sys.modules[name]
        generator.seed(module, _hash(b"next" + generator.fingerprint(module)))


def follow() -> None:
    """Prepare a rank for `seed`."""
    when_imported(_GENERATORS, _on_import)


def _on_import(module: Any) -> None:
    name = module.__name__
    if name in _waiting:
        _seed(name, _waiting.pop(name))
    for saved in _saved:
        saved[name] = _GENERATORS[name].save(module)


def seed(keys: dict[str, bytes], stream: str) -> None:
    """Start the stream with this name."""
    for name, key in keys.items():
        _seed(name, _hash(key + stream.encode()))


def _seed(name: str, seed: bytes) -> None:
    if module := sys.modules.get(name):
        _GENERATORS[name].seed(module, seed)
        _fresh[name] = _GENERATORS[name].fingerprint(module)
    else:
        _waiting[name] = seed


def newly_used() -> list[str]:
    """Return the generators from which this rank has drawn for the first time since `seed`."""
    used = [
        name for name, state in _fresh.items() if _GENERATORS[name].fingerprint(sys.modules[name]) != state
    ]
    for name in used:
        del _fresh[name]
    return used


@contextlib.contextmanager
def preserved() -> Iterator[None]:
    """Undo the block's changes of the generators."""
    _saved.append(saved := {name: _GENERATORS[name].save(sys.modules[name]) for name in fingerprints()})
    try:
        yield
    finally:
        _saved.pop()
        for name, state in saved.items():
            _GENERATORS[name].restore(sys.modules[name], state)


@contextlib.contextmanager
def interrupted() -> Iterator[None]:
    """Let the block start other streams, and then continue this rank's own."""
    waiting, fresh = dict(_waiting), dict(_fresh)
    try:
        with preserved():
            yield
    finally:
        _waiting.clear()
        _fresh.clear()
        _fresh.update(fresh)
        for name, seed in waiting.items():
            _seed(name, seed)
