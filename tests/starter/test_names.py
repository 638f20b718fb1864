"""Names in the serial part: it needs none, and never gets old contents by creating one again."""


def test_the_serial_part_needs_no_names(run):
    run("""
        def count(n):
            hits, data = node.array((n, 2), "i8"), node.from_array(np.full(n, n))
            model, raw = node.share({"weights": np.zeros(3)}), node.region(8)
            total, done, slots = node.atomic(5), node.event(), node.semaphore(2)
            lock, rwlock, changed = node.lock(), node.rwlock(), node.condition()
            assert not done.is_set() and node.condition(lock).lock.name == lock.name != node.lock().name

            def add(rows):
                with slots, lock, rwlock.write(), changed:
                    hits[rows] += data[rows, None]
                    model["weights"][node.rank] += 1
                    raw.buffer[0] += 1
                total.fetch_add(1), done.set()

            node.parallel_for(n, add)
            return hits.sum(), model["weights"].sum(), raw.buffer[0], total.load()

        assert [count(n) for n in (10, 10, 20)] == [(200, 3, 3, 8), (200, 3, 3, 8), (800, 3, 3, 8)]
        assert node.array(shape=3).shape == node.share(np.ones(3)).shape == node.array(None, 3).shape == (3,)
        node.array(3, name="by keyword"), node.array(name="all keywords", shape=3)
        assert set(node.arrays()) == {"by keyword", "all keywords"}
    """)


def test_ranks_need_names(run):
    run("""
        for create in lambda: node.array(3), lambda: node.atomic(), lambda: node.lock(), lambda: node.event():
            with pytest.raises(dsm.UsageError, match="name"):
                node.parallel(create)
    """)


def test_creating_a_name_again_is_refused_with_remedies_that_work(run):
    run("""
        np.save("ones.npy", np.ones(3))
        for create, opener in [
            (lambda: node.array("a", 3), "open"), (lambda: node.from_array("a", [1]), "open"),
            (lambda: node.share("a", {}), "open"), (lambda: node.share("a", np.ones(3)), "open"),
            (lambda: node.load("ones.npy", "a"), "open"), (lambda: node.region("a", 8), "region"),
        ]:
            create()
            with pytest.raises(dsm.UsageError, match=rf"cannot create 'a'.*node.{opener}\\('a'\\)"):
                create()
            getattr(node, opener)("a"), node.parallel(lambda: create() is None), node.destroy("a")
        for create in node.atomic, node.event, node.semaphore:
            first = create("a")
            with pytest.raises(dsm.UsageError, match="cannot create .* 'a'"):
                create("a")
            first.destroy(), create("a")
        node.parallel(lambda: node.atomic("of the ranks").fetch_add(1))
        assert node.atomic("of the ranks").load() == 3
        assert node.lock("a").name == node.lock("a").name
    """)


def test_a_forked_child_opens_names(run):
    run("""
        a = node.array("a", 1, consistency="sequential")
        if not (child := os.fork()):
            node.array("a", 1, consistency="sequential")[0] = 1
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0 and a[0] == 1
    """)


def test_a_resumed_job_creates_each_name_once_and_loses_nothing_in_silence(run):
    source = """
        a, count = node.array("a", 3), node.atomic("count")
        assert a[0] == count.load() == node.step
        for refused in lambda: node.array("a", 3), lambda: node.array(3), lambda: node.share({}), node.atomic:
            with pytest.raises(dsm.UsageError, match="exists|has checkpoints"):
                refused()
        np.save("ones.npy", np.ones(3))
        for unsaved in lambda: node.array(None, 3), lambda: node.load("ones.npy"):
            with pytest.warns(RuntimeWarning, match="checkpoints omit") as caught:
                unsaved()
            assert caught[0].filename == __file__
        node.lock(), node.event(), node.semaphore()
        a[0] = count.fetch_add(1) + 1
        node.step += 1
        print(node.step)
    """
    options = "workers=2, checkpoint='saved', every=0, resume=True"
    assert [run(source, options).stdout for _ in range(2)] == ["1\n", "2\n"]
