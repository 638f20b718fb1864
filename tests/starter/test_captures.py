"""What the function of a parallel call sees, and which changes are refused."""

import pytest


def test_each_call_sees_the_current_values(run):
    run("""
        import dataclasses, functools, xml.dom.minidom

        def helper(depth=2, *, bonus=0):
            return scale + bonus if depth == 0 else helper(depth - 1, bonus=bonus)

        @dataclasses.dataclass
        class Reading:
            value: int
            def scaled(self):
                return self.value * scale

        @functools.cache
        def process():
            return os.getpid()

        a, b, table, private = node.array("a", 9), node.array("b", 9), {"k": [1]}, np.zeros(100_000)
        for scale in range(1, 4):
            table["k"][0] = private[-1] = scale
            a, b = b, a
            pair = (a, "text" * 100)

            def body(rows, offset):
                pair[0][rows] = helper(bonus=offset) + table["k"][0] + private[-1] + Reading(1).scaled()
                return Reading(node.rank), a[rows], process(), xml.dom.minidom.Node.TEXT_NODE

            readings, views, pids, _ = zip(*node.parallel_for(9, body, 10))
            assert (a == 4 * scale + 10).all() and len(set(pids)) == 3
            assert readings == tuple(map(Reading, range(3))) and readings[2].scaled() == 2 * scale
            assert all(np.shares_memory(view, a) for view in views)
        for _ in range(3):
            assert node.parallel(lambda: Reading(1)) == [Reading(1)] * 3
        open("config.py", "w").write("size = 1\\ndef double(): return 2 * size")
        import config
        for config.size in 5, 6:
            assert node.parallel(lambda: config.size + config.double()) == [3 * config.size] * 3
        assert node.parallel(lambda: sys.argv) == [sys.argv] * 3
        os.mkdir("elsewhere"), os.chdir("elsewhere")
        assert node.parallel(os.getcwd) == [os.getcwd()] * 3
    """)


def test_a_repeated_call_tells_equal_values_of_different_types_apart(run):
    run(r"""
        def describe(argument):
            return ascii((variable, argument))

        numbers = [1, 1.0, True, np.float64(1), np.int64(1), 1 + 0j, 0.0, -0.0, float("nan"), None]
        large = [2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 10**100]
        others = ["1", "é", "\udc80", b"1", (1, (1.0, 1j)), ()]
        for variable in 2 * [*numbers, *large, *others] + list(range(100)):
            assert node.parallel(describe, variable) == [ascii((variable, variable))] * 3
    """)


def test_a_function_must_not_change_itself_or_its_module(run):
    run("""
        def count():
            count.calls = getattr(count, "calls", 0) + 1

        def add():
            globals()["total"] = total + 1

        total = 0
        for function, name in 2 * [(count, "count.calls"), (add, "total")]:
            with refused(f"assigns '{name}'"):
                node.parallel(function)
            check_serial(lambda: (total, hasattr(count, "calls")))
        assert total == 0
    """)


def test_a_repeated_call_assigns_the_variables_of_modules_again(run):
    run("""
        open("config.py", "w").write("size = 1")
        import config
        for config.size in 5, 6, 5, 6:
            assert node.parallel(lambda: config.size) == [config.size] * 3
    """)


def test_an_array_whose_dtype_has_changed_is_sent_again(run):
    run("""
        import warnings

        warnings.simplefilter("ignore", DeprecationWarning)
        a = node.array("a", 4)
        for a.dtype in "f8", "i8":
            assert node.parallel(lambda: a.dtype) == [a.dtype] * 3
    """)


def test_each_array_is_divided_by_its_own_current_shape(run):
    run("""
        a, b = node.array("a", 6), node.array("b", 12)
        for _ in range(2):
            assert node.parallel_for(a, lambda rows: rows.stop) == [2, 4, 6]
            assert node.parallel_for(b, lambda rows: rows.stop) == [4, 8, 12]
        b.resize((3, 4))
        assert node.parallel_for(b, lambda rows: rows.stop) == [1, 2, 3]
        for length in 3, 6, 9, 12:  # the views reuse an address
            assert node.parallel_for(b.ravel()[:length], lambda rows: rows.stop)[0] == length // 3
    """)


def test_results_keep_their_types_and_order(run):
    run("""
        for value in None, 0, -(2**63), 2**70, 0.5, True, np.float64(2), np.int64(3), np.float32(1), "report":
            results = node.parallel(lambda: value)
            assert results == [value] * 3 and set(map(type, results)) == {type(value)}
        assert [each.sum() for each in node.parallel(lambda: np.full(10**6, node.rank))] == [0, 1e6, 2e6]
        assert node.parallel_for(2, lambda rows: rows.stop - rows.start) == [0, 1, 1]
        assert node.parallel_for([7] * 6, lambda rows: rows.start) == [0, 2, 4]
        for items in [], [5], range(500), {3: 4}, np.eye(3):
            assert node.map(str, iter(items)) == node.map(str, items) == list(map(str, items))
    """)


@pytest.mark.parametrize("workers", [1, 2])
def test_a_change_that_would_be_lost_names_the_variable_and_the_remedy(run, workers):
    run(
        """
        import random

        class Model:
            steps = 0
            def train(self):
                self.steps += 1

        def count():
            total = 0
            def add():
                nonlocal total
                total += 1
            return add

        def assign():
            global private
            private = None

        def through_helper():
            found.append(1)

        private, found, rng, draw = np.zeros(5), [], np.random.default_rng(), random.Random().random
        last = node.size - 1
        for function, arguments, message in [
            (lambda: node.rank == last and private.fill(1), (), "'private', a private ndarray.*node.array"),
            (lambda: through_helper(), (), "'found', a private list.*Return"),
            (lambda: rng.random(), (), "'rng', a private Generator.*inside the function"),
            (lambda: draw(), (), "'draw', a private Random.*inside the function"),
            (lambda _, given: given.add(1), (0, set()), "argument 2, a private set"),
            (Model().train, (), "the function, a private Model"),
            (count(), (), "nonlocal variable 'total'.*Return"),
            (assign, (), "global variable 'private'"),
            (lambda lock=threading.Lock(): 0, (), "cannot send .*default argument"),
        ]:
            with pytest.raises(dsm.UsageError, match=message):
                node.parallel(function, *arguments)
        with pytest.raises(dsm.UsageError, match="changed the items"):
            node.map(list.pop, [[1], [2]])
        private[:] = 0
        assert node.parallel(lambda: private.sum()) == [0] * node.size, "a changed copy is not used again"
        """,
        f"workers={workers}",
    )


def test_reading_an_object_is_no_change_unless_it_caches(run):
    pytest.importorskip("pandas"), pytest.importorskip("scipy")
    run("""
        import functools, logging, pandas, scipy.sparse

        class Mesh:
            known = None
            @functools.cached_property
            def side(self):
                return 2
            @property
            def area(self):
                self.known = self.known or self.side
                return self.known

        mesh, frame, log = Mesh(), pandas.DataFrame({"x": [1, 2], "s": ["a", "b"]}), logging.getLogger("log")
        matrix, words = scipy.sparse.eye(4, format="csr"), set("some words")

        def read():
            log.debug("reading")
            return mesh.area + frame.loc[1, "x"] + matrix[1:].max() + matrix.sum() + ("s" in words)

        with pytest.raises(dsm.UsageError, match="'mesh', a private Mesh.*allow_changes"):
            node.parallel(read)
        mesh = Mesh()
        assert node.parallel(lambda: mesh.side) == [2] * 3
        node.allow_changes(mesh)
        for _ in range(2):
            assert node.parallel(read) == [10] * 3
        mesh.known = 3
        assert node.parallel(read) == [11] * 3
    """)


def test_an_unchanged_input_is_sent_once_and_freed_with_its_variable(run):
    run("""
        import weakref

        table = np.arange(10**6)
        def address():
            return table.ctypes.data
        first = node.parallel(address)
        node.parallel(lambda: None)
        assert node.parallel(address) == first == node.parallel(lambda given: given.ctypes.data, table)
        reference, table = weakref.ref(table), np.arange(5)
        node.parallel(address)
        assert reference() is None
    """)


def test_a_compiled_body_compiles_once_on_each_rank(run):
    pytest.importorskip("numba")
    run(
        """
        import numba

        @numba.njit
        def add(rows, array, amount):
            array[rows] += amount

        a = node.array("a", 100)
        identities = node.parallel(lambda: id(add))
        for step in range(5):
            node.parallel_for(a, add, a, step)
        assert (a == 10).all()
        assert node.parallel(lambda: (id(add), len(add.signatures))) == [(each, 1) for each in identities]
        with pytest.raises(dsm.UsageError, match="shared array 'a' as a constant"):
            total = numba.njit(lambda: a.sum())
            node.parallel_for(a, numba.njit(lambda rows: total()))
        """,
        "workers=2",
    )
