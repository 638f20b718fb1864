"""Ranks never disagree because of a cache, or of a constant in compiled code."""

import pytest


def test_a_cache_lasts_until_the_script_clears_it(run):
    run("""
        import functools

        loads, data = node.array("loads", 3, "i8"), node.array("data", 1, fill=1)

        @functools.cache
        def model():
            loads[node.rank] += 1
            return float(data[0])

        assert node.parallel(lambda: node.rank and model()) == [0, 1, 1]
        for _ in range(250):
            node.parallel(lambda: None)
        with pytest.raises(ZeroDivisionError):
            node.parallel(lambda: 1 / 0)
        assert node.parallel(lambda: node.rank and model()) == [0, 1, 1] and loads.tolist() == [0, 1, 1]
        data[0] = 2
        model.cache_clear()
        assert node.parallel(model) == [2] * 3
    """)


@pytest.mark.parametrize("options", ["maxsize=None", "maxsize=4, typed=True"])
def test_the_results_of_the_serial_part_reach_all_ranks(run, options):
    run(f"""
        import functools

        @functools.lru_cache({options})
        def options(key, *, extra=0):
            return dict(scale=scale, noise=np.random.random())

        scale = 1
        options(1), options("a", extra=2), options((1, 2))
        for scale in 2, 3:
            options(1)["scale"] = -scale
            check_serial(lambda: (options(1), options("a", extra=2), options((1, 2))))
    """)


def test_results_for_different_inputs_are_never_mixed(run):
    run("""
        import functools

        @functools.cache
        def scaled(x):
            return x * table["scale"]

        table = {"scale": 1}
        assert node.parallel(lambda: scaled(node.rank)) == [0, 1, 2]
        table["scale"] = 2
        assert node.parallel(lambda: scaled(node.rank)) == [0, 1, 2]
        for _ in range(2):
            with refused(r"'table' has changed.*scaled.cache_clear\\(\\)"):
                node.parallel(scaled, 1)
        scaled.cache_clear()
        assert node.parallel(scaled, 1) == [2] * 3
    """)


@pytest.mark.slow
def test_compiled_code_has_the_constants_of_the_serial_program(run):
    pytest.importorskip("numba")
    run(
        """
        import enum, numba

        config = module("config", '''
            import numba.extending
            rate = 1
            @numba.extending.register_jitable
            def double(x):
                return 2 * x
        ''')

        class Side(enum.Enum):
            LEFT = 1

        @numba.njit
        def rate():
            return config.double(config.rate) + table[0] + (Side.LEFT == Side.LEFT)

        @numba.njit
        def outer():
            return rate()

        table = np.zeros(3)
        outer()
        config.rate = 2
        with refused(r"'config.rate' has changed since it was compiled.*recompile"):
            node.parallel(outer)
        for config.rate in 2, 3:
            rate.recompile(), outer.recompile()
            assert node.parallel(outer) == [2 * config.rate + 1] * 2
        config.rate = 4
        assert node.parallel(outer) == [7] * 2

        offset = 1
        lazy, eager = numba.vectorize(lambda x: offset + x), numba.vectorize("f8(f8)")(lambda x: offset + x)

        @numba.guvectorize("(n)->(n)")
        def triple(x, result):
            result[:] = 3 * x

        for _ in range(2):
            check_serial(lambda: (lazy(1.0), eager(1.0), triple(np.ones(1), np.zeros(1))[0]))
        warm = numba.vectorize(lambda x: offset * x)
        warm(1.0)
        offset = 2
        with refused("'offset' has changed"):
            node.parallel(warm, 1.0)
        """,
        "workers=2",
    )


@pytest.mark.slow
def test_all_ranks_use_the_compiled_code_on_the_disk(run):
    pytest.importorskip("numba")
    source = """
        import numba

        @numba.njit(cache=True)
        def one():
            return 1

        print(node.parallel(lambda: one() * len(one.stats.cache_misses)))
    """
    run(source, "workers=2")
    assert run(source, "workers=2").stdout == "[0, 0]\n"


def test_a_cache_can_wrap_a_method_or_hide_behind_another_name(run):
    run("""
        import functools

        class Model:
            def __init__(self):
                self.scale, self.predict = 1, functools.lru_cache(self._predict)
            def _predict(self, x):
                return self.scale * x

        model = Model()
        renamed = functools.wraps(abs)(functools.cache(lambda x: -x))
        for model.scale in 1, 2:
            model.predict.cache_clear()
            assert node.parallel(lambda: (model.predict(3), renamed(1))) == [(3 * model.scale, -1)] * 3
    """)


def test_a_cache_ends_with_its_function_and_cannot_hold_equal_generators(run):
    run("""
        import functools

        def use_once():
            table = np.ones(2**18)
            total = functools.cache(lambda: table.sum())
            node.parallel(lambda: total())

        before = node.parallel(private_mib)
        for _ in range(100):
            use_once()
        assert max(np.subtract(node.parallel(private_mib), before)) < 50
        generator = functools.cache(np.random.default_rng)
        assert len(set(node.parallel(lambda: generator(node.rank).random()))) == 3
        with refused("same seed"):
            node.parallel(lambda: generator(7).random())
    """)
