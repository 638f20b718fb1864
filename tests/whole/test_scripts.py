"""What a script sees of the job, of memory and of other libraries."""

import pytest


def test_a_small_script_starts_no_process(run):
    source = """
        from dsm.numpy.linalg import norm
        from dsm.worker.runtime.current import current_node
        a = np.random.default_rng(0).random(1000) + np.arange(1000) * np.random.rand()
        assert type(a) is numpy.ndarray and norm is numpy.linalg.norm and current_node() is None
    """
    run(source, None)


def test_a_large_array_starts_a_job(run):
    run("a = np.ones(N); assert type(a) is Divided and a.sum() == N and job.calls == 2", None)


def test_the_serial_part_runs_once_under_a_launcher(run):
    source = "print('once'); print(np.arange(N).sum() == N * (N - 1) // 2, dsm.start().size)"
    assert run(source, None, ("-m", "dsm", "run", "-n", "3")).stdout == "once\nTrue 3\n"


def test_a_stencil_moves_only_borders(run):
    run("""
        u = np.random.default_rng(0).random((3000, 1000))
        expected = numpy.array(u[:40])
        for step in range(10):
            if step == 2:
                before = node.statistics().message_bytes_in
            for it in u, expected:
                it[1:-1] = (it[:-2] + it[2:]) / 2
        assert (u[:30] == expected[:30]).all()
        assert node.statistics().message_bytes_in - before < u.nbytes / 20
    """)


def test_a_transposed_array_stays_in_place(run):
    run("""
        a, before = np.ones((1000, 3000), order="F"), node.statistics().message_bytes_in
        assert ((a + a).T * 2).sum() == 4 * a.size
        assert node.statistics().message_bytes_in - before < a.nbytes / 20
    """)


def test_sums_repeat_exactly(run):
    source = "print(np.random.default_rng(1).random(3 * N).sum().hex())"
    assert run(source).stdout == run(source).stdout


def test_seeded_generators_give_numpys_numbers(run):
    run("""
        def draw(np):
            np.random.seed(3)
            rng = np.random.default_rng(4)
            drawn = [np.random.randn(9, N), np.random.randint(9, size=N), rng.normal(1, 2, (N, 9))]
            drawn += [rng.integers(9, size=N + 1, dtype="u1"), rng.random(9 * N + 1, "f4"), rng.poisson(3, N)]
            rng.shuffle(drawn[1])
            return [*drawn, drawn[0] + 1, np.random.rand(N), rng.permutation(N)]
        for ours, expected in zip(draw(np), draw(numpy), strict=True):
            assert type(ours) is Divided and ours.dtype == expected.dtype
            assert (numpy.asarray(ours) == expected).all()
    """)


def test_a_warning_comes_once_from_the_programs_line(run):
    done = run("""
        a = np.zeros(N)
        for _ in range(3):
            a / a
        with np.errstate(divide="raise"), pytest.raises(FloatingPointError):
            np.divide(1, a, out=a)
        assert np.isinf(a).all()
    """)
    assert done.stderr.count("invalid value encountered in divide") == 1 and "script.py" in done.stderr


def test_memory_is_reused_and_then_freed(run):
    run("""
        from dsm.worker.arrays.selection import address_of
        a = np.ones(8 * N)
        first = address_of(a + 1)
        assert address_of(a * 2) == first
        view = (a + 1)[5:7]
        assert address_of(a * 3) != first and view.tolist() == [2, 2]
        del a, view
        wait_until(lambda: node.statistics().memory_used < N)
    """)


def test_a_view_that_a_rank_has_returned_keeps_its_memory(run):
    run("""
        parts = node.parallel_for(N, lambda rows, a: a[rows][:2], np.ones(N))
        for _ in range(100):
            node.parallel(int, 0), np.full(N, 7.0)
        time.sleep(1.1)  # the calls' arguments are dropped by now
        node.parallel(int, 0), np.full(N, 7.0)
        assert [it.tolist() for it in parts[1:]] == [[1, 1]] * 2
    """)


def test_converting_copies_nothing(run):
    run("""
        plain = node.array(N)
        a = np.asarray(plain)
        a += 2
        assert (type(plain), type(a), job.calls) == (numpy.ndarray, Divided, 1) and plain[-1] == 2
        assert type(numpy.asarray(a)) is numpy.ndarray and np.asarray(a) is a

        def body(rows):
            a[rows] = (np.zeros(N) + a[rows].mean())[rows] + node.rank
        node.parallel_for(a, body)
        assert (plain[0], plain[-1]) == (2, 4)
    """)


def test_threads_and_children_use_numpy(run):
    run("""
        import multiprocessing
        from concurrent.futures import ThreadPoolExecutor
        a = np.ones(N)
        def total(_):
            return (a + np.ones(N)).sum()
        with ThreadPoolExecutor(2) as threads, warnings.catch_warnings(action="ignore"):
            with multiprocessing.get_context("fork").Pool(1) as pool:
                assert [*threads.map(total, [0]), *pool.map(total, [0])] == [2 * N] * 2
    """)


def test_a_file_is_loaded_and_saved(run):
    run("""
        np.save("ramp", np.arange(2 * N).reshape(2, -1).T)
        a = np.load("ramp.npy")
        a += 1
        assert type(a) is Divided and a.flags.f_contiguous and (a == numpy.load("ramp.npy") + 1).all()
        with pytest.raises(FileNotFoundError):
            np.load("missing.npy")
    """)


def test_ctrl_c_ends_a_long_call(run):
    run("""
        a = np.ones((N, 4, 4)) + np.eye(4)
        threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            for _ in range(1000):
                np.linalg.eigh(a)
        assert a.sum() == 20 * N
    """)


def test_ctrl_c_at_any_moment_leaves_the_job_usable(run):
    source = """
        a = np.ones(N)
        a + a
        signal.signal(signal.SIGALRM, lambda *_: os.kill(os.getpid(), signal.SIGINT))
        for attempt in range(300):
            with pytest.raises(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, 0.003 + attempt * 1e-5)
                while True:
                    a + a
        assert (a + a).sum() == 2 * N
    """
    run(source, "workers=2")


def test_ctrl_c_at_any_step_leaves_no_lock_and_loses_no_array(run):
    source = """
        import gc

        def step(frame, event, _):
            global left
            if event in ("call", "c_return") and not (left := left - 1):
                signal.getsignal(signal.SIGINT)(signal.SIGINT, frame)

        signal.signal(signal.SIGINT, signal.default_int_handler)
        a, filters = np.ones(N), list(warnings.filters)
        for at in range(1, 10**6):
            a + a
            left, node._dispatcher._watch._is_asleep = at, True  # as after a pause of the script
            try:
                sys.setprofile(step)
                a + a
                sys.setprofile(None)
            except KeyboardInterrupt:
                continue
            assert left > 0, f"lost at step {at}"
            break
        assert at > 100 and (a + a).sum() == 2 * N and warnings.filters == filters
        del a
        gc.collect()
        wait_until(lambda: not memory._pool.regions)
    """
    assert not run(source, "workers=2").stderr


def test_ctrl_c_during_a_creation_leaves_no_region(run):
    source = """
        def interrupted(requested, opened, ready):
            numbers.append(opened.region.region)
            raise KeyboardInterrupt

        numbers, node._regions._finish_creating = [], interrupted
        with pytest.raises(KeyboardInterrupt):
            np.ones(N)
        wait_until(lambda: numbers[0] not in [it.region for it in node._attachment.inventory().regions])
    """
    run(source, "workers=2")


def test_arrays_of_twice_a_nodes_limit_are_spread_evenly(run):
    source = """
        u = np.random.default_rng(0).random((8192, 1024))
        v = np.sqrt(u)
        for _ in range(5):
            u[1:-1] = (v[:-2] + v[2:]) / 2
            v += u
        assert 0 < u.std(axis=0).max() < 10
        first, *others = node.parallel(lambda: node.statistics().memory_used)
        assert u.nbytes + v.nbytes >= 2 * node.statistics().memory_limit
        assert first <= 1.3 * min(others), (first, others)
    """
    run(source, "workers=4, nodes=4, memory='64M'")


def test_an_impossible_array_raises_memory_error(run):
    run("with pytest.raises(MemoryError): np.zeros(2**45)")


def test_the_profile_lists_calls_on_rank_0(run):
    done = run(
        "a = np.ones(8 * N)\nnp.unwrap(a + 1).sum()\nnp.convolve(a, [1, 2])", "workers=2, profile='out'"
    )
    listed = done.stderr.partition("ran on rank 0 alone")[2]
    assert "script.py:13  convolve" in listed and "32 MiB" in listed and "add" not in listed


@pytest.mark.parametrize("halo", [4, 9])
def test_map_blocks_equals_the_whole_filter(run, halo):
    pytest.importorskip("scipy")
    run(f"""
        from scipy import ndimage
        a, scale = np.random.default_rng(0).random((1031, 700)), 3
        found = np.map_blocks(lambda a, b: ndimage.gaussian_filter(a, 1) * scale + b, a, a, halo={halo})
        assert type(found) is Divided and (found == ndimage.gaussian_filter(a, 1) * scale + a).all()
    """)


def test_map_blocks_refuses_what_it_cannot_join(run):
    run("""
        a = np.arange(N)
        with pytest.raises(dsm.UsageError, match="same length"):
            np.map_blocks(np.add, a, a[1:])
        with pytest.raises(dsm.UsageError, match="one row for each"):
            np.map_blocks(np.diff, a)
        with pytest.raises(dsm.UsageError, match="same dtype"):
            np.map_blocks(lambda it: it / 2 if it[0] else it, a)
        with pytest.raises(ValueError, match="read-only"):
            np.map_blocks(lambda it: it.fill(0), a)
    """)


def test_xarrays_arithmetic_and_reductions_are_divided(run):
    pytest.importorskip("xarray")
    run("""
        import xarray
        cube = xarray.DataArray(np.ones((200, 100, 100)), dims=("time", "y", "x"))
        before = node.statistics().message_bytes_in
        anomaly = (cube - cube.mean("time")) * 2 + 1
        assert type(anomaly.data) is Divided and anomaly.sum() == cube.size and anomaly.std() == 0
        assert node.statistics().message_bytes_in - before < cube.nbytes / 10
    """)


def test_a_masked_array_has_its_own_spread_copy(run):
    run("""
        from dsm.numpy import job
        a = np.arange(4.0 * N)
        masked = np.ma.masked_greater(a, 10)
        assert job.region_of(masked.data) and not np.shares_memory(masked, a) and masked.mean() == 5
        assert np.shares_memory(np.ma.masked_where(a > 10, a, copy=False), a)
        import pickle
        assert pickle.loads(pickle.dumps(masked)).mean() == 5
    """)


def test_a_result_with_a_few_more_rows_reuses_memory(run):
    run("""
        from dsm.numpy import job
        first = job.region_of(np.ones((1000, 1000))).number
        assert job.region_of(np.ones((1002, 1002))).number == first
    """)


def test_numba_compiles_functions_that_use_the_module(run):
    pytest.importorskip("numba")
    run("""
        import numba

        @numba.njit
        def total(a):
            return np.sum(a * np.ones(len(a))) + np.arange(3).sum() + int(np.random.rand())
        assert total(np.ones(N)) == N + 3
    """)


def test_an_expression_overwrites_its_temporary_arrays(run):
    run("""
        a = np.full(N, 3.0)
        result = a - np.sqrt(abs(-((a * 2 + 1) ** 2))) / 7
        assert len(memory._pool.regions) == 2 and (result == 2).all() and (a == 3).all()
    """)


def test_a_temporary_view_of_a_live_array_stays_unchanged(run):
    run("""
        a, plain, kept = np.ones(N), node.array(N), []
        def keeping(view):
            kept.append(view(made := a * 1))
            return made
        a[:] + 1, a.T * 2, -a.reshape(2, -1), np.asarray(plain) + 1, numpy.asarray(a).view(Divided) + 1
        for view in numpy.asarray, memoryview, lambda it: it[:1], lambda it: it.flat, lambda it: it.base:
            keeping(view) + 1
        assert (a == 1).all() and not plain.any() and [it[0] for it in kept] == [1] * 5
    """)


def test_shuffle_changes_the_programs_own_list(run):
    run("""
        for items in [np.full(2, it) for it in range(9)], [np.full(N, it) for it in range(9)]:
            np.random.default_rng(0).shuffle(items)
            assert [it[0] for it in items] == numpy.random.default_rng(0).permutation(9).tolist()
    """)


def test_a_pool_gets_copies_as_with_numpy(run):
    run("""
        import multiprocessing, operator
        a = np.ones((4, N // 4))
        with warnings.catch_warnings(action="ignore"), multiprocessing.get_context("fork").Pool(1) as pool:
            pending = [pool.apply_async(numpy.sum, (a + it,)) for it in range(8)]
            pool.starmap(operator.setitem, [(a, ..., 0), (a[0], ..., 0)])
            assert [it.get(30) for it in pending] == [N * it for it in range(1, 9)] and a.all()
    """)


def test_a_forked_child_cannot_change_its_parents_array(run):
    run("""
        import multiprocessing
        a = np.ones(N)
        def clear():
            a[0] = 0
        with warnings.catch_warnings(action="ignore"), multiprocessing.get_context("fork").Pool(1) as pool:
            with pytest.raises(dsm.NotPermittedError, match="work on a copy"):
                pool.apply(clear)
        assert a.all()
    """)


def test_another_subclass_gets_its_call(run):
    run("""
        class Quantity(numpy.ndarray):
            def __array_function__(self, *_):
                return "converted"
        assert np.concatenate([np.ones(N), numpy.ones(2).view(Quantity)]) == "converted"
    """)


def test_a_small_result_outlives_the_job(run):
    run("""
        column = np.ones((2000, 2000))[:, 0]
        results = column.copy(), column.astype(int), np.sort(column), np.cumsum(column), column + 0
        node.close()
        assert [it[0] for it in results] == [1] * 5
    """)


def test_map_blocks_gives_a_filter_its_whole_window(run):
    run("""
        a, smooth = np.arange(N), lambda it: numpy.convolve(it, [1] * 11, "same")
        assert (np.map_blocks(smooth, a, halo=5) == smooth(numpy.arange(N))).all()
    """)


def test_reducing_a_slice_moves_no_rows(run):
    run("""
        a, before = np.ones((16 * N // 1000, 1000)), node.statistics().message_bytes_in
        assert a[-len(a) // 4 :].mean(axis=0).all()
        assert node.statistics().message_bytes_in - before < a.nbytes / 100
    """)


def test_rank_0_uses_as_many_blas_threads_as_the_others(run):
    run(
        """
        before, a = job._blas_threads(), np.zeros(N)
        found = np.map_blocks(lambda it: it + job._blas_threads(), a)
        assert found[0] == found[-1]
        assert job._blas_threads() == before
    """,
        "workers=2",
    )


def test_rank_0_has_no_more_blas_threads_than_processors(run):
    run("assert job._blas_threads() <= len(os.sched_getaffinity(0))", "workers=2, nodes=2")


@pytest.mark.parametrize("launcher", [(), ("-m", "dsm", "run", "-n", "2")], ids=["python", "dsm run"])
def test_a_fork_server_imports_the_script_with_plain_numpy(run, launcher):
    source = """
        import multiprocessing
        scratch = np.zeros(N)
        def total(value):
            scratch[:] = value
            return scratch.sum()
        if __name__ == "__main__":
            with multiprocessing.get_context("forkserver").Pool(1) as pool:
                assert pool.map(total, [1, 2]) == [N, 2 * N] and not scratch.any()
    """
    run(source, None, launcher)


def test_a_call_that_fails_on_another_rank_frees_its_result(run):
    run("""
        import gc
        from dsm.numpy import blocks

        def sabotage():
            def run(task, rows, results):
                if node.rank == 1:
                    raise dsm.LimitError("full")
                time.sleep(1000)
            blocks.Task.run = run

        node.parallel(sabotage)
        gc.disable()
        with pytest.raises(dsm.LimitError):
            np.ones(N)
        wait_until(lambda: not memory._pool.regions)
    """)


def test_arrays_that_fit_work_after_the_limit_was_hit(run):
    source = """
        with pytest.raises(dsm.LimitError):
            [np.ones(5_000_000) for _ in range(4)]
        assert np.ones(5_000_000).sum() == np.ones(5_000_000).sum() == 5_000_000
    """
    run(source, "workers=4, nodes=4, memory='32M'")
