"""A holder starts the revocations of different pages independently, however many are open."""

from helpers.engines import ConnectedEngines

PAGES = 300


def test_many_revocations_are_open_at_once():
    cluster, pages = ConnectedEngines(nodes=2, pages=2 * PAGES), range(0, 2 * PAGES, 2)
    cluster.engines[0].prefetch(1, 0, 2 * PAGES, True, 9, 0)
    cluster.collect(0)
    tokens = cluster.stopped.setdefault(0, [])
    for page in pages:
        cluster.engines[1].prefetch(1, page, 1, True, page, 0)
        cluster.collect(1)
    cluster.deliver_all()
    assert len(tokens) == PAGES
    for token in tokens:
        cluster.engines[0].lowered(token, 0)
    cluster.collect(0)
    cluster.deliver_all()
    assert {waiter for node, waiter, *_ in cluster.wakes if node == 1} == set(pages)
