"""A function sees the current state of the script and of the program's modules."""

import pytest


def test_a_setting_is_current_behind_any_wrapper(run):
    run("""
        import contextlib, functools, weakref

        config = module("config", "scale = 1\\ndef scaled(x): return scale * x")

        def scaled(x, offset=0):
            return config.scale * x + offset

        class Holder:
            def __init__(self, function):
                self.function, self.config = function, config
            def __call__(self, x):
                return self.function(x)
            def method(self, x):
                return self.config.scale * x
            @property
            def bound(self):
                return scaled
            static = staticmethod(scaled)

        @contextlib.contextmanager
        def scale():
            yield config.scale

        def managed(x):
            with scale() as factor:
                return factor * x

        def importing(x):
            from config import scale
            return scale * x

        dispatched, holder, name = functools.singledispatch(scaled), Holder(scaled), "scale"
        weak = weakref.ref(holder)
        for way in (
            holder, holder.method, Holder.static, functools.partial(scaled, offset=1), np.vectorize(scaled),
            np.vectorize(scaled, otypes=[int]), config.scaled, managed,
            np.errstate(all="ignore")(scaled), scale()(scaled), dispatched, importing,
            lambda x: {1: [scaled]}[1][0](x),
            lambda x: holder.bound(x), lambda x: weak()(x), lambda x: getattr(config, name) * x,
            lambda x: eval("config.scale * x"), np.frompyfunc(config.scaled, 1, 1),
        ):
            for _ in range(2):
                config.scale += 1
                check_serial(lambda: int(way(10)))
        dispatched.register(int, lambda x: -x)
        check_serial(lambda: dispatched(1))
    """)


def test_a_dict_of_global_variables_has_all_their_current_values(run):
    run("""
        config = module("config", "scale = 1")
        source = "scale = _hidden = 1\\nclass Model:\\n    def run(self): return scale"
        exec(source, named_first := {})
        exec(source, used_first := {})
        model, scale, _hidden = used_first["Model"](), 1, 1
        check_serial(lambda: model.run())
        for variables in globals(), vars(config), named_first, used_first:
            box = [variables]
            for _ in range(3):
                variables["scale"] += 1
                variables["_hidden"] = -variables["scale"]
                check_serial(lambda: (variables.get("scale"), variables.get("_hidden"), model.run()))
                check_serial(lambda: box[0].get("scale"))
        check_serial(lambda: named_first["Model"]().run())
    """)


def test_a_variable_that_is_found_by_its_name_is_current(run):
    run("""
        A, __version__ = np.ones((1, 1)), 1
        check_serial(lambda: A.sum())
        for function in (
            lambda: sys.modules["__main__"].A.sum(), lambda: sys._getframe().f_globals["A"].sum(),
            lambda: np.bmat("A, A").sum(), lambda: globals().get("__version__"),
        ):
            for _ in range(3):
                A, __version__ = A + 1, __version__ + 1
                check_serial(function)
    """)


def test_a_word_in_a_cached_function_is_no_input(run):
    run("""
        import functools

        @functools.cache
        def title():
            return "the step"

        for step in range(3):
            check_serial(lambda: step)
            check_serial(lambda: title())
    """)


def test_a_copy_of_a_modules_variables_cannot_differ_between_ranks(run):
    run("""
        copy = dict(vars(module("config", "scale = 1")))
        exec("def read(): return scale", copy)
        with pytest.raises(dsm.UsageError, match="'scale'"):
            node.parallel(lambda: copy.update(scale=node.rank))
    """)


def test_a_module_has_its_current_variables_classes_and_code(run):
    run("""
        import importlib

        os.mkdir("package")
        source = '''
            import dataclasses
            GRAVITY, OPTIONS, activation = 9.8, {"drag": 0}, abs
            @dataclasses.dataclass
            class Solver:
                order: int = 1
                steps = 10
                def run(self, extra=0):
                    return activation(-GRAVITY), OPTIONS["drag"], self.steps, self.order, extra
            default = Solver()
        '''
        physics = module("package.physics", source)
        import package.physics
        old = physics.Solver()
        bodies = old.run, lambda: package.physics.default.run(), lambda: hasattr(physics, "extra")
        for change in (
            "pass", "physics.GRAVITY = 1.6", "physics.OPTIONS['drag'] = 2", "physics.Solver.steps = 99",
            "physics.activation = lambda x: x * x", "physics.default.order = 4", "physics.extra = 1",
            "del physics.extra", "physics.Solver.run.__defaults__ = (5,)",
            "module('package.physics', source.replace('order, extra', 'order')); importlib.reload(physics)",
        ):
            exec(change)
            check_serial(*bodies)
        assert len(physics.default.run()) == 4 and len(old.run()) == 5
        check_serial(lambda: isinstance(old, physics.Solver),
            lambda: isinstance(physics.default, physics.Solver))
        edited = module("package.physics", source.replace("steps = 10", "steps: int = 10"))
        importlib.reload(edited)
        del physics.Solver.run
        check_serial(lambda: physics.dataclasses.asdict(physics.default))
    """)


def test_the_attributes_that_an_import_has_created_do_not_remain(run):
    run("""
        models = module("models", '''
            import typing
            limit = 1
            class Model(typing.Protocol):
                weights, hook = None, 1
        ''')
        del models.Model.hook, models.limit
        models.Model.weights = [1.0]
        check_serial(lambda: (models.Model.weights, hasattr(models.Model, "hook")))
        check_serial(lambda: getattr(models, "limit", 0))
    """)


def test_a_module_keeps_its_own_files_locks_and_libraries(run):
    run("""
        native = module("native", '''
            import ctypes, sqlite3, threading
            libm, later = ctypes.CDLL("libm.so.6"), None
            libm.cbrt.argtypes, libm.cbrt.restype = [ctypes.c_double], ctypes.c_double
            STATE = {"base": sqlite3.connect("first"), "x": 8}
            def locked(function, lock=threading.Lock()):
                def wrapper():
                    with lock:
                        return function()
                return wrapper
            @locked
            def root():
                return libm.cbrt(STATE["x"]), STATE["base"].execute("select 1").fetchall()
        ''')
        for native.STATE["x"] in 8, 27:
            check_serial(native.root)
        native.STATE["base"] = native.sqlite3.connect("other")
        with refused("cannot send 'native.STATE'.*other"):
            node.parallel(native.root)
        native.STATE["base"] = None
        native.later = open("file", "w")
        with refused("cannot send 'native.later'.*functools.cache"):
            node.parallel(lambda: native.later.name)
        native.STATE["base"] = native.threading.local()
        with refused("cannot send 'native.STATE'"):
            node.parallel(native.root)
        native.STATE["base"] = None
        check_serial(lambda: getattr(native, "STATE")["x"])
    """)


def test_imports_find_the_same_files(run):
    run("""
        import importlib.util

        for folder in "first", "second":
            os.mkdir(folder), open(f"{folder}/twin.py", "w").write("def where(): return __file__")
            sys.path.insert(0, os.path.abspath(folder))
            node.parallel(int)
        sys.path.reverse()
        check_serial(lambda: __import__("twin").where())
        spec = importlib.util.spec_from_file_location("loose", "second/twin.py")
        spec.loader.exec_module(loose := importlib.util.module_from_spec(spec))
        check_serial(lambda: loose.where())
    """)


def test_shared_objects_stay_shared_also_in_results(run):
    run("""
        class Material:
            pass

        MISSING, steel, wood, inner = object(), Material(), Material(), []
        cells, density, outer = [steel, wood, MISSING], {steel: 7.8, wood: 0.6}, {"inner": []}
        bodies = (
            lambda: [density.get(it) for it in cells], lambda: cells.index(steel),
            lambda: cells[2] is MISSING,
            lambda: wood, lambda: outer["inner"] is inner, lambda: [cells[0], MISSING],
        )
        for change in "pass", "cells.reverse()", "cells[:2] = cells[1::-1]", "outer['inner'] = inner":
            exec(change)
            check_serial(*bodies, *bodies[::-1])
        items = [Material() for _ in range(50)] + [MISSING]
        assert node.map(lambda it: time.sleep(0.002) or (it, it is MISSING), items) == [
            (it, it is MISSING) for it in items
        ]
        term = ("x",)
        for _ in range(50):
            term = ("+", term, term)
        check_serial(lambda: term[1] is term[2])
    """)


def test_a_set_keeps_its_order(run):
    run("""
        class Vertex:
            def __init__(self, number):
                self.number, self.neighbours = number, set()

        names, vertices = {f"station {it}" for it in range(300)}, list(map(Vertex, range(30)))
        numbers, survey = set(range(0, 8000, 8)), {"names": frozenset(names)}
        numbers -= set(range(7000))
        for vertex in vertices:
            vertex.neighbours.update(vertices)
        check_serial(
            lambda: list(names), lambda: [*survey["names"]], lambda: list(numbers), lambda: repr(names),
            lambda: [it.number for it in vertices[0].neighbours], lambda: names,
        )
        assert set(map(type, node.parallel(lambda: names))) == {set}
    """)


def test_the_classes_of_the_script_work_as_they_do_there(run):
    run("""
        import abc, collections, dataclasses, enum, pickle, typing

        class Base(abc.ABC):
            size, kinds = 1, {}
            def __init_subclass__(cls, tag):
                cls.kinds[tag] = cls
            @abc.abstractmethod
            def area(self): ...

        class Small(Base, tag="small"):
            size = 5
            def area(self):
                return super().size + self.size

        T, Metres = typing.TypeVar("T"), typing.NewType("Metres", float)

        @dataclasses.dataclass(frozen=True, slots=True)
        class Step(typing.Generic[T]):
            length: Metres = 0.5
            notes: tuple = dataclasses.field(default_factory=tuple)

        class Material(enum.Enum):
            STEEL = IRON = 7850, 50.0
            def __init__(self, density, _):
                self.density = density

        class Side(enum.IntFlag):
            LEFT, RIGHT = 1, 2

        Point, steps, both = collections.namedtuple("Point", "x y"), {Step(2): Material.STEEL}, Side(3)
        Base.register(Point)
        bodies = (
            lambda: Small().area(), lambda: (Base.kinds, Base.__subclasses__()),
            lambda: steps[Step(2)].density,
            lambda: dataclasses.replace(Step(), length=Metres(1)), lambda: Material["IRON"],
            lambda: Point(1, 2),
            lambda: (Side.LEFT | Side.RIGHT is both, ~Side.LEFT), lambda: isinstance(Point(1, 2), Base),
            lambda: pickle.loads(pickle.dumps(Step(3))), lambda: hasattr(Step(), "__dict__"),
        )
        for change in "pass", "del Small.size", "Base.size = 2", "Base.size = 1", "Material.IRON.density = 1":
            exec(change)
            check_serial(*bodies)
        assert node.parallel(lambda: node.allgather(Step(node.rank))) == [list(map(Step, range(3)))] * 3
        closures = node.parallel(lambda: (lambda rank: lambda: rank + Base.size)(node.rank))
        Base.size = 10
        assert [each() for each in closures] == [10, 11, 12]
    """)


def test_a_memoryview_of_a_shared_array_is_shared(run):
    run("""
        a = node.array("a", 3, "i8")
        view, private = memoryview(a), memoryview(np.arange(3))
        node.parallel(lambda: view.__setitem__(node.rank, private[node.rank] + 1000))
        assert a.tolist() == [1000, 1001, 1002]
    """)


def test_only_parallel_can_set_the_variables_of_modules_on_each_rank(run):
    run("""
        state = module("state", '''
            import numpy as np
            rng, FILES, hits, common = None, {}, 0, np.random.default_rng(0)
            def set_up(rank):
                global rng
                rng, FILES["log"] = np.random.default_rng(rank), open(f"log {rank}", "w")
            def draw():
                return rng.random(), FILES["log"].name
            def count():
                global hits
                hits += 1
                return hits
        ''')

        def count(*_):
            state.hits += 1

        node.parallel(lambda: state.set_up(node.rank))
        expected = [np.random.default_rng(rank).random(2) for rank in range(3)]
        for step in range(2):
            with pytest.raises(ZeroDivisionError):
                node.parallel(lambda: 1 / 0)
            found = node.parallel_for(3, lambda _: state.draw())
            assert found == [(expected[rank][step], f"log {rank}") for rank in range(3)]
        state.rng = 5
        check_serial(lambda: state.rng)
        for call in node.parallel, lambda it: node.parallel_for(3, it), lambda _: node.map(count, [1]):
            with refused("assigns 'state.hits'.*its module to node.allow_changes"):
                call(count)
            assert state.hits == 0
        with refused("'state.common', a private Generator"):
            node.parallel(lambda: vars(state)["common"].random())
        node.allow_changes(state)
        assert [node.parallel_for(3, lambda _: state.count()) for _ in range(2)] == [[1] * 3, [2] * 3]
    """)


@pytest.mark.parametrize("mode", ["r", "r+"])
def test_a_mapped_file_is_not_copied(run, mode):
    run(f"""
        np.save("frames.npy", np.ones((64, 2**17)))
        frames, before = np.load("frames.npy", mmap_mode={mode!r}), node.parallel(private_mib)
        views = dict(tail=np.asarray(frames)[::-2, 5:])
        check_serial(lambda: (frames.sum(), views["tail"].sum(), type(frames[1:])))
        assert max(np.subtract(node.parallel(private_mib), before)) < 16
        if frames.flags.writeable:
            node.parallel_for(frames, lambda rows: frames[rows].fill(2))
            assert (frames == 2).all()
        np.save("other.npy", np.zeros((64, 2**17))), os.replace("other.npy", "frames.npy")
        row = frames[3]
        check_serial(lambda: row.sum())
    """)


def test_a_repeated_call_notices_a_late_change(run):
    run("""
        class Options:
            scale = 1

        def make(offset=[0]):
            def helper(x=1):
                return x + offset[0] + Options.scale + base + a.ndim + getattr(helper, "bonus", 0) + cell
            def change():
                nonlocal cell
                cell += 1
            cell = 0
            return helper, change

        (helper, change_cell), base, a = make(), 0, node.array(4)
        for change in (
            "base = 1", "Options.scale = 2", "change_cell()", "make.__defaults__[0][0] = 1",
            "helper.bonus = 1",
            "helper.__defaults__ = (2,)", "a.resize((2, 2))", "helper = lambda: -1", "os.environ['X'] = 'x'",
        ):
            for step in range(6):
                exec(change * (step == 4))
                found = node.parallel_for(3, lambda _, x: (helper() + x, os.getenv("X")), np.float64(step))
                assert found == [(helper() + step, os.getenv("X"))] * 3, change
        set_scale = lambda: setattr(Options, "scale", 5)
        with refused("assigns 'Options.scale'"):
            for step in range(9):
                node.parallel_for(3, lambda it, x: x + it.start == 10 and set_scale(), step)
    """)


def test_only_a_real_change_inside_a_copy_is_refused(run):
    run("""
        import enum, functools

        State = enum.Enum("State", "NEW DONE")

        class Task:
            def __init__(self, state):
                self.state, self.peers = state, set()
            @functools.cached_property
            def count(self):
                return len(self.peers)

        tasks = [Task(State.NEW), Task(State.DONE)]
        tasks[0].peers.update([*tasks, Task(None)])
        check_serial(lambda: tasks[0].count)
        first = lambda: tasks[0]
        for change in lambda: setattr(first(), "state", State.DONE), lambda: [*first().peers][0].peers.add(1):
            with refused("'tasks'"):
                node.parallel(lambda: node.rank == 2 and tasks[1].count + (change() or 0))
    """)


def test_a_copy_keeps_what_an_ordinary_pickle_loses(run):
    run("""
        import collections, math

        class Quantity(np.ndarray):
            unit = 1

        class Scaled(collections.defaultdict):
            def __init__(self, factor):
                super().__init__(int)
                self.factor = factor
            def __setitem__(self, key, value):
                super().__setitem__(key, value * self.factor)

        class Proxy:
            def __init__(self, target):
                self.target = target
            def __getattr__(self, name):
                return getattr(self.target, name)

        length, scaled, proxy = np.ones(2).view(Quantity), Scaled(10), Proxy([1])
        length.unit, scaled["a"], row, missing = 1000, 1, [np.nan, math.nan], np.nan
        masked = np.ma.array(node.array(3), mask=[0, 0, 0], hard_mask=True)
        check_serial(
            lambda: (length.unit, scaled, scaled.factor, proxy.count(1), masked.hardmask),
            lambda: (row.index(np.nan), row.index(math.nan), missing is np.nan),
        )
        node.parallel_for(3, lambda rows: masked[rows].fill(2))
        assert masked.tolist() == [2] * 3
    """)


def test_an_import_on_another_rank_overwrites_no_file(run):
    run("""
        report = module("report", "out = open('results', 'w', 1)\\ndef one(): return 1")
        print("kept", file=report.out)
        check_serial(report.one)
        assert open("results").read() == "kept\\n"
        with refused("cannot send 'report.out'"):
            node.parallel(lambda: print(file=report.out))
        del sys.modules["report"]
        old, new = report, module("report", "size = 2")
        old.size = 100
        check_serial(lambda: (old.size, new.size))
    """)
