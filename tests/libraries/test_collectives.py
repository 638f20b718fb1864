"""Collective operations and rows by index with numba and PyTorch."""

import sys

JOB = (sys.executable, "-m", "dsm", "run", "-n", "3", "--nodes", "2", "--timeout", "100")


def test_dsm_does_not_import_numba(run):
    run("""
        node = dsm.attach()
        node.split(0).allreduce(sum(node.tasks(3)))
        if not (child := os.fork()):  # which loads all deferred modules
            os._exit("numba" in sys.modules)
        assert os.waitpid(child, 0)[1] == 0
    """)


def test_compiled_code_uses_nodes_and_groups(run):
    run(
        """
        import numba

        @numba.njit(nogil=True)
        def use(group, counts):
            counts[group.rank] += 1
            group.barrier()
            seen = counts[: group.size].sum()
            small = group.allreduce(np.int8(100)), group.allreduce(True)
            return seen, small, group.allreduce(0.5 * group.rank, op="max"), group.allreduce(1j), group

        node = dsm.attach()
        for group in node, node.split(node.rank // 2):
            counts, n = node.array(f"counts {group.ranks}", 3, consistency="release"), group.size
            references = sys.getrefcount(group)
            assert use(group, counts) == (n, (100 * n, n), 0.5 * (n - 1), n * 1j, group)
            assert sys.getrefcount(group) == references
        """,
        "numba",
        JOB,
    )


def test_errors_and_interrupts_end_compiled_code(run):
    run(
        """
        import signal, numba, pytest

        @numba.njit
        def forever(node, op):
            while node.allreduce(1, op):
                node.barrier()

        node = dsm.attach()
        with pytest.raises(dsm.UsageError, match="the ranks disagree"):
            forever(node, "min" if node.rank else "max")
        with pytest.raises(numba.TypingError, match="Pass it as an argument"):
            numba.njit(lambda: node.barrier())()

        @numba.njit
        def survive(node, value, op):
            try:
                return node.allreduce(value, op)
            except Exception:
                return -1

        assert [survive(node, 1, "min" if node.rank else "max") for _ in range(20)] == [-1] * 20
        assert survive(node, 0.75 if node.rank else 0, "max") == (0.75 if node.rank else -1)
        assert survive(node, 2**62, "sum") == -1
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        signal.setitimer(signal.ITIMER_REAL, 0.1 * (node.rank == 0))
        with pytest.raises(dsm.BrokenBarrierError if node.rank else KeyboardInterrupt):
            forever(node, "sum")
        """,
        "numba",
        JOB,
    )


def test_tensors_are_reduced_like_arrays(run):
    run(
        """
        import torch
        node = dsm.attach()
        for dtype in torch.float32, torch.bfloat16:
            weights = torch.ones(300, 200, dtype=dtype, requires_grad=True)
            found = node.allreduce({"weights": weights.T * 2, "pair": [weights[0], weights.sum() * 0]})
            assert found["weights"].dtype == np.float32 and found["weights"].shape == (200, 300)
            assert (found["weights"] == 6).all() and (found["pair"][0] == 3).all() and found["pair"][1] == 0
        """,
        "torch",
        JOB,
    )


def test_rows_of_tensors_are_taken_and_added_to(run):
    run(
        """
        import torch
        node = dsm.attach()
        index = torch.tensor([5, 7, 5])
        for dtype in torch.float32, torch.bfloat16:
            layer = node.share(str(dtype), torch.nn.Embedding(10, 4, _weight=torch.ones(10, 4, dtype=dtype)))
            private, array = torch.ones(10, 4, dtype=dtype), node.array(f"plain {dtype}", (10, 4), fill=1)
            change = 2 * torch.ones(3, 4, dtype=dtype, requires_grad=True)
            for table, writers in (layer.weight, 3), (array, 3), (private, 1):
                node.add_at(table, index, change)
                node.barrier()
                rows = node.take(table, torch.tensor([5, 7, 0]))
                assert rows.dtype == table.dtype
                assert rows[:, 0].tolist() == [1 + 4 * writers, 1 + 2 * writers, 1]
                assert node.take(table, torch.tensor([5])).shape == (1, 4)
        """,
        "torch",
        JOB,
    )
