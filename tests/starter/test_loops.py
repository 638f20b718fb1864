"""The arguments of `parallel_for` and `map`, and how items travel."""


def test_parallel_for_takes_an_axis_a_range_and_keywords(run):
    run("""
        a, items = node.array("a", (2, 9)), list(range(20))
        for array in a, np.zeros((2, 9)):
            assert node.parallel_for(array, lambda part: part.stop, axis=-1) == [3, 6, 9]
        for indices in range(1, 8), range(3, 20, 4), range(9, -1, -2), range(1, -1, -1), range(5, 2):
            assert sum(node.parallel_for(indices, lambda part: items[part]), []) == list(indices)
        assert node.parallel_for(3, lambda part, x, *, y: part.start + x + y, 1, y=10) == [11, 12, 13]
        assert node.parallel(dict, {1: 2}, **{"a b": 3}) == [{1: 2, "a b": 3}] * 3
        with refused("axis 2"):
            node.parallel_for(a, print, axis=2)
        with refused("the argument 'found', a private list"):
            node.parallel_for(3, lambda part, found: found.append(1), found=[])
    """)


def test_map_takes_several_iterables_like_the_builtin(run):
    run("""
        import itertools

        shared = node.from_array("shared", np.arange(12.0).reshape(6, 2))
        assert node.map(pow, range(500), itertools.repeat(2)) == [x * x for x in range(500)]
        assert node.map(max, [1, 5, 3], (4, 2), np.zeros(9)) == [4, 5]
        node.map(np.ndarray.fill, shared, range(6))
        node.map(lambda row: row.__iadd__(1), list(shared))
        assert shared.tolist() == [[x + 1] * 2 for x in range(6)]
        assert node.map(len, node.allow_changes([[1], [2, 3]])) == [1, 2]
    """)


def test_an_item_travels_only_to_its_rank_and_a_common_object_once(run):
    run("""
        def measure(image, common):
            time.sleep(0.002)
            return image[0], node.rank, private_mib()

        images, before = [np.full(2**17, float(it)) for it in range(128)], node.parallel(private_mib)
        for common in np.ones(2**20), "text" * 2**21:
            results = node.map(measure, images, [common] * 128)
            assert [first for first, *_ in results] == list(range(128))
            assert max(mib - before[rank] for _, rank, mib in results) < 100
        assert node.statistics().bytes_out < 400 * 2**20
    """)


def test_an_item_shares_objects_with_the_variables_that_only_it_reaches(run):
    run("""
        class Cell:
            def __init__(self, kind):
                self.kind = kind
            def is_steel(self):
                return time.sleep(0.002) or self.kind is STEEL

        STEEL = object()
        assert node.map(lambda cell: cell.is_steel(), [Cell(STEEL), Cell(None)] * 20) == [True, False] * 20
    """)


def test_the_items_may_exceed_the_memory_of_the_nodes(run):
    source = """
        a = node.array(10**5, fill=1)
        assert node.map(np.max, [np.full(2**17, it) for it in range(50)]) == list(range(50)) and a.all()
    """
    run(source, "workers=2, nodes=2, memory='16M'")
