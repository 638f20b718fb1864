"""The settings, log records, warnings and random numbers of the process."""

import pytest

RUN = ("-m", "dsm", "run", "-n", "3", "--nodes", "2")


def test_the_settings_of_the_serial_part_apply(run):
    run("""
        import decimal, warnings

        class Odd(UserWarning):
            pass

        def raises(function, *args):
            try:
                function(*args)
            except (FloatingPointError, Odd):
                return True
            return False

        def umask():
            os.umask(mask := os.umask(0))
            return mask

        noisy = module("noisy", '''
            import numpy, warnings
            numpy.seterr("ignore"), warnings.simplefilter("ignore")
        ''')
        for strict in True, False, True:
            np.seterr(divide="raise" if strict else "ignore"), os.umask(0o027 * strict)
            warnings.simplefilter("error" if strict else "ignore", Odd)
            np.set_printoptions(precision=2 + strict)
            decimal.getcontext().prec = 40 + strict
            os.environ.update(UNITS="metric") if strict else os.environ.pop("UNITS")
            check_serial(
                lambda: noisy and raises(np.log, np.zeros(1)), lambda: raises(warnings.warn, Odd()), umask,
                lambda: str(decimal.Decimal(1) / 3), lambda: os.getenv("UNITS"), lambda: str(np.ones(1) / 3),
            )
    """)


def test_a_rank_keeps_the_settings_that_parallel_has_made(run):
    run("""
        def set_up():
            os.environ["DEVICE"] = str(node.rank)
            np.seterr(divide=("raise", "ignore", "warn")[node.rank]), np.random.seed(node.rank)

        node.parallel(set_up)
        os.environ["OTHER"] = "1"
        expected = [np.random.RandomState(rank).random(2) for rank in range(3)]
        for step in range(2):
            found = node.parallel_for(3,
                lambda _: (os.getenv("DEVICE"), np.geterr()["divide"], np.random.rand()))
            assert found == list(zip("012", ("raise", "ignore", "warn"), np.transpose(expected)[step]))
    """)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "change", "read"),
    [
        ("sklearn", "set_config(assume_finite=True)", "get_config()"),
        ("torch", "set_default_dtype(torch.float64)", "ones(1).dtype"),
        ("torch", "set_grad_enabled(False)", "is_grad_enabled()"),
        ("xarray", "set_options(arithmetic_join='exact')", "get_options()['arithmetic_join']"),
    ],
)
def test_a_library_gets_its_settings_when_a_rank_imports_it(run, library, change, read):
    pytest.importorskip(library)
    source = f"""
        import {library}
        {library}.{change}
        assert node.parallel(lambda: {library!r} in sys.modules) == [True, False]
        check_serial(lambda: {library}.{read})
    """
    run(source, "workers=2")


@pytest.mark.parametrize("launcher", [(), RUN], ids=["alone", "dsm run"])
def test_records_and_warnings_reach_the_handlers_of_the_script(run, launcher):
    source = """
        import logging, warnings

        logging.basicConfig(filename="log", level=logging.INFO, format="%(levelname)s %(message)s")
        node, log = dsm.start(workers=3, nodes=2), logging.getLogger("survey")

        def report():
            log.debug("hidden"), logging.info("rank %d", node.rank, extra={"lock": threading.Lock()})
            warnings.warn("gaps", RuntimeWarning)

        def report_live():
            log.warning("live")
            wait_until(lambda: open("log").read().count("live") == 3)

        for action, count in ("always", 3), ("default", 1), ("default", 1):
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter(action)
                node.parallel(report)
            assert [(it.category, str(it.message)) for it in caught] == [(RuntimeWarning, "gaps")] * count
        assert sorted(open("log")) == sorted([f"INFO rank {rank}\\n" for rank in range(3)] * 3)
        node.parallel(report_live)
        node.parallel(lambda: logging.basicConfig(filename=f"log {node.rank}", level="INFO", force=True))
        node.parallel(lambda: log.info("own"))
        assert [open(f"log {rank}").read() for rank in range(3)] == ["INFO:survey:own\\n"] * 3
    """
    assert run(source, None, launcher).stderr == ""


@pytest.mark.parametrize("launcher", [(), RUN], ids=["alone", "dsm run"])
def test_streams_differ_and_repeat(run, launcher):
    source = """
        import random
        from numpy.random import rand

        np.random.seed(1), random.seed(1)
        node = dsm.start(workers=3, nodes=2)
        noise = module("noise", '''
            import random, numpy as np
            np.random.seed(42), random.seed(42)
            def draw(): return np.random.random(), random.random()
        ''')

        def draw(_, uniform=random.random):
            time.sleep(0.001 * (time.time_ns() // 1000 % 3))
            return *noise.draw(), rand(), uniform()

        def elsewhere(rows):
            return draw(rows) if node.rank == 2 else ()

        for loop in (
            lambda: node.parallel_for(3, elsewhere), lambda: node.parallel_for(3, draw),
            lambda: node.map(draw, range(20)),
        ):
            runs = []
            for seed in 1, 1, 2:
                np.random.seed(seed), random.seed(seed)
                runs.append([x for part in (*loop(), *loop()) for x in part])
            runs[2] += draw(0)
            assert runs[0] == runs[1] and len(set(runs[1] + runs[2])) == len(runs[1] + runs[2])
        np.random.seed(3)
        node.parallel(int), node.map(abs, range(9))
        assert rand() == np.random.RandomState(3).rand(), "a call without draws changes nothing"
        print(runs)
    """
    assert run(source, None, launcher).stdout == run(source, None, launcher).stdout


def test_the_items_of_map_draw_the_same_numbers_with_any_number_of_workers(run):
    source = """
        import random

        def draw(item):
            return item % 3 or (np.random.normal(), random.gauss())

        def fail(_):
            raise ValueError(np.random.random())

        np.random.seed(1), random.seed(1)
        print(node.map(draw, range(2000)))
        assert len({str(pytest.raises(ValueError, node.map, fail, [0]).value) for _ in range(3)}) == 3
    """
    assert run(source, "workers=1").stdout == run(source).stdout


def test_a_loop_leaves_no_settings_on_the_other_ranks(run):
    run("""
        import shutil

        home = os.getcwd()
        for _ in range(2):
            os.mkdir("case"), os.chdir("case"), open("input", "w").close()
            check_serial(os.listdir)
            node.parallel_for(3, lambda _: node.rank and (os.chdir("/"), np.seterr("raise")))
            check_serial(os.getcwd, np.geterr)
            os.chdir(home), shutil.rmtree("case")
    """)
