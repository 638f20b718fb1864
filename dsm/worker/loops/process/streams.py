"""Gives each rank, and each item of `Node.map`, its own stream of the global random generators.

Rank 0 continues the serial part's stream.  Whenever the serial part has changed a generator, the other ranks
seed theirs from a hash of its state, their *key*.  A call that draws nothing leaves the generator as it was.
Any other call changes rank 0's state, so dsm notices if the program sets the same seed again.
"""

import contextlib
import ctypes
import hashlib
import operator
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from dsm.worker.compat.import_hooks import when_imported

_WORD_BYTES = 624 * 4
#: The words of a Mersenne Twister and its position.
_Twister = ctypes.c_char * (_WORD_BYTES + 4)


class _Generator(NamedTuple):
    seed: Callable[[Any, bytes], object]
    save: Callable[[Any], Any]
    restore: Callable[[Any, Any], object]
    #: For each Mersenne Twister: its address, and the offset of its words there.
    twisters: Callable[[Any], list[tuple[int, int]]]
    #: Returns the state of a generator that has none.
    other_state: Callable[[Any], bytes] = lambda _: b""

    def probe(self, module: Any) -> Callable[[], bytes]:
        """Return a fast function for the fingerprint: a twister's position, and a sample of its words."""
        samples = [_memory_at(address).cast("I")[::78].tobytes for address, _ in self.twisters(module)]
        if not samples:
            return lambda: self.other_state(module)
        return samples[0] if len(samples) == 1 else lambda: b"".join(map(operator.call, samples))


def _memory_at(address: int) -> memoryview:
    return memoryview(_Twister.from_address(address)).cast("B")


def _numba_states(helper: Any) -> tuple[int, int]:
    return helper.rnd_get_np_state_ptr(), helper.rnd_get_py_state_ptr()


def _seed_numba(helper: Any, seed: bytes) -> None:
    for number, state in enumerate(_numba_states(helper)):
        helper.rnd_seed(state, seed + number.to_bytes(4))


_GENERATORS = {
    "random": _Generator(
        lambda it, seed: it.seed(int.from_bytes(seed)),
        lambda it: it.getstate(),
        lambda it, state: it.setstate(state),
        lambda it: [(id(it._inst) + object.__basicsize__, 4)],
    ),
    "numpy.random": _Generator(
        lambda it, seed: it.seed(np.frombuffer(seed, np.uint32)),
        lambda it: it.get_state(legacy=False),
        lambda it, state: it.set_state(state),
        lambda it: (
            [(bits.ctypes.state_address, 0)] if type(bits := it.get_bit_generator()) is it.MT19937 else []
        ),
        lambda it: repr(it.get_bit_generator().state).encode(),
    ),
    "torch": _Generator(
        lambda it, seed: it.default_generator.manual_seed(int.from_bytes(seed[-8:]) >> 1),
        lambda it: it.get_rng_state(),
        lambda it, state: it.set_rng_state(state),
        lambda _: [],
        lambda it: it.get_rng_state().numpy().tobytes(),
    ),
    "numba._helperlib": _Generator(
        _seed_numba,
        lambda it: list(map(it.rnd_get_state, _numba_states(it))),
        lambda it, states: list(map(it.rnd_set_state, _numba_states(it), states)),
        lambda it: [(address, 4) for address in _numba_states(it)],
    ),
}

#: The seeds for modules that this rank has yet to import.
_waiting: dict[str, bytes] = {}
#: The fingerprints of the generators from which this rank has not drawn since it seeded them.
_fresh: dict[str, bytes] = {}
#: Inside `preserved`: the states to restore.
_saved: list[dict[str, Any]] = []


class _Probes:
    """Reads the generators' states.  Their own methods would take as long as ten barriers in each call."""

    def __init__(self) -> None:
        self._probes: dict[str, Callable[[], bytes]] = {}
        #: What the probes are valid for: the number of modules, and numpy's bit generator.
        self._modules, self._bits = 0, None
        self._get_bits: Callable[[], Any] = type(None)

    def read(self) -> dict[str, bytes]:
        """Return the fingerprint of each imported generator."""
        if len(sys.modules) != self._modules or self._get_bits() is not self._bits:
            self._renew()
        return dict(zip(self._probes, map(operator.call, self._probes.values()), strict=True))

    def _renew(self) -> None:
        self._modules, self._probes = len(sys.modules), {}
        for name in filter(sys.modules.__contains__, _GENERATORS):
            try:
                probe = _GENERATORS[name].probe(sys.modules[name])
                probe()
                self._probes[name] = probe
            except AttributeError:  # it is still being imported
                self._modules = 0
        if "numpy.random" in self._probes:
            self._get_bits = sys.modules["numpy.random"].get_bit_generator
        self._bits = self._get_bits()


fingerprints = _Probes().read


def keys(states: dict[str, bytes], known: dict[str, bytes]) -> dict[str, bytes]:
    """Return the keys of the generators whose fingerprints are not the `known` ones."""
    return {name: _hash(state) for name, state in states.items() if known.get(name) != state}


def _hash(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=16).digest()


def advance(names: Iterable[str]) -> None:
    """Change the state of generators, because other ranks have used their streams."""
    for name in names:
        generator, module = _GENERATORS[name], sys.modules[name]
        generator.seed(module, _hash(b"next" + fingerprints()[name]))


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
        _fresh[name] = fingerprints()[name]
    else:
        _waiting[name] = seed


def _has_drawn(name: str) -> bool:
    return name in _fresh and fingerprints()[name] != _fresh[name]


def newly_used() -> list[str]:
    """Return the generators from which this rank has drawn for the first time since `seed`."""
    if not _fresh or (now := fingerprints()) == _fresh:
        return []
    used = [name for name, state in _fresh.items() if now[name] != state]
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


class ItemStreams:
    """Starts the stream of each item, given the keys of all generators.

    Seeding a Mersenne Twister takes up to 15 µs.  After an item that has drawn nothing, new words are enough.
    """

    def __init__(self, keys: dict[str, bytes]) -> None:
        self._keys = keys
        self._twisters: dict[str, _Twisters] = {}
        self._drawn: set[str] = set()

    def start(self, index: int) -> None:
        """Start an item's stream.  The indices must increase."""
        for name, key in self._keys.items():
            if (twisters := self._twisters.get(name)) and twisters.expected == twisters.views:
                twisters.fill(index)
                continue
            if twisters or _has_drawn(name):
                self._drawn.add(name)
            _seed(name, _hash(key + index.to_bytes(8)))
            if name in sys.modules and (places := _GENERATORS[name].twisters(sys.modules[name])):
                if not (twisters and twisters.places == places):
                    twisters = self._twisters[name] = _Twisters(key, places)
                twisters.begin(index)

    def drawn(self) -> set[str]:
        """Return the generators from which any item has drawn."""
        changed = {name for name, each in self._twisters.items() if each.expected != each.views}
        return self._drawn | changed | (set(newly_used()) - self._twisters.keys())


class _Twisters:
    """The states of one module.  The words for an item are at its index in another generator's stream."""

    def __init__(self, key: bytes, places: list[tuple[int, int]]) -> None:
        self.places = places
        self.views = [_memory_at(address) for address, _ in places]
        self.expected: list[bytearray] = []
        self._source, self._next = np.random.PCG64(int.from_bytes(key)), 0

    def begin(self, index: int) -> None:
        self.expected = list(map(bytearray, self.views))
        self.fill(index)

    def fill(self, index: int) -> None:
        if index != self._next:
            self._source.advance((index - self._next) * _WORD_BYTES // 8 * len(self.places))
        self._next = index + 1
        for view, expected, (_, start) in zip(self.views, self.expected, self.places, strict=True):
            words = self._source.random_raw(_WORD_BYTES // 8).tobytes()
            view[start : start + _WORD_BYTES] = expected[start : start + _WORD_BYTES] = words


@contextlib.contextmanager
def of_items(keys: dict[str, bytes]) -> Iterator[ItemStreams]:
    """Suspend this rank's own streams during the block."""
    random: Any = np.random
    bits = random.get_bit_generator()  # an item may replace it, but its memory must stay
    waiting, fresh = dict(_waiting), dict(_fresh)
    try:
        with preserved():
            _fresh.clear()
            try:
                yield ItemStreams(keys)
            finally:
                random.set_bit_generator(bits)
    finally:
        _waiting.clear()
        _fresh.clear()
        _fresh.update(fresh)
        for name, seed in waiting.items():
            _seed(name, seed)
