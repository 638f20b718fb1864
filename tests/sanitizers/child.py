"""Runs seeds with a sanitized shim: ``python -m sanitizers.child LIBRARY SEED...``.  `running.py` starts it.

Each seed gets a forked process, so it does not depend on earlier ones, and need not free anything.
"""

import faulthandler
import gc
import importlib
import importlib.util
import logging
import os
import sys
import traceback

_PRELOADED = ("sanitizers.episodes", "sanitizers.payloads", "sanitizers.streams", "dsm.manager.races.driver")
#: Seconds after which a seed counts as an endless loop.
_TIMEOUT_S = 120
#: The processor features that seeds may use in turn, because diffs have other code for each.
_FEATURES = ("", "avx2", "avx2 avx512bw avx512vl bmi2", "avx2 avx512bw avx512vl bmi2 avx512vbmi2")
#: One of this many seeds needs no cluster.  The features change with it.
_DIRECT_EVERY = 25


def _run(seed):
    from dsm._native import lib
    from sanitizers import episodes, payloads, streams

    faulthandler.dump_traceback_later(_TIMEOUT_S, exit=True)
    try:
        lib.test_features = _FEATURES[seed // _DIRECT_EVERY % len(_FEATURES)].encode()
        for target in (episodes,) if seed % _DIRECT_EVERY else (streams, payloads):
            target.run(seed)
        lib.test_save_coverage()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main(library, *seeds):
    spec = importlib.util.spec_from_file_location("dsm._native._shim", library)
    sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    for name in _PRELOADED:
        importlib.import_module(name)
    logging.disable()
    gc.freeze()
    for seed in map(int, seeds):
        if not (pid := os.fork()):
            _run(seed)
        if os.waitpid(pid, 0)[1]:
            sys.exit(f"seed {seed} has failed. Repeat it with: make sanitize SEEDS={seed}:{seed + 1}")


if __name__ == "__main__":
    main(*sys.argv[1:])
