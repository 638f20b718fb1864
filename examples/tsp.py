"""Find the shortest tour of 51 cities by branch and bound, with a shared queue of tasks.

    dsm run -n 4 --nodes 2 examples/tsp.py --check
    python examples/tsp.py --cities 40 --check

A task is a set of tours: some roads are required, some are forbidden.  A worker computes a lower bound for
the length of these tours.  If it is below the best known length, the worker splits the task at one road, into
the tours with it and those without it.  One lock protects the queue of tasks and the best tour, which all
workers share.

Each visit to the queue moves a few pages between nodes, so a worker does several tasks between two visits.

The cities are eil51 from TSPLIB, whose optimum is known to be 426.  The bound is Held and Karp's: a spanning
tree with an additional edge, under prices that push every city towards two roads.
"""

import argparse
import contextlib
import sys
import time

import numpy as np

import dsm

EIL51 = """37 52 49 49 52 64 20 26 40 30 21 47 17 63 31 62 52 33 51 21 42 41 31 32 5 25 12 42 36 16 52 41
27 23 17 33 13 13 57 58 62 42 42 57 16 57 8 52 7 38 27 68 30 48 43 67 58 48 58 27 37 69 38 46 46 10 61 33
62 63 63 69 32 22 45 35 59 15 5 6 10 17 21 10 5 64 30 15 39 10 32 39 25 32 25 55 48 28 56 37 30 40"""
FAR = 1e6  # makes forbidden roads too long, and required ones too short to leave out
TASKS = 2047  # slots of the queue
BATCH = 8  # tasks between two visits to the queue


def create(array, road, fill):
    """Create the tasks, the queue and the best tour; with `fill`, put in the first task and a first tour."""
    # A task: for each road 1 (required), -1 (forbidden) or 0, and the prices.  It fills a page.
    formats = [("i1", road.shape), ("f8", len(road))]
    tasks = array(
        "tasks", TASKS, np.dtype({"names": ["rule", "price"], "formats": formats, "itemsize": 4096})
    )
    # `unfinished` includes tasks that workers have taken; the bound of a free slot is infinite.
    queue = array("queue", (), np.dtype([("unfinished", "i8"), ("bound", "f8", TASKS)]))
    best = array("best", (), np.dtype([("length", "f8"), ("roads", "i8", (2, len(road)))]))
    if fill:
        tour = [0]
        for _ in road[1:]:  # go to the nearest city that is left
            tour.append(min(set(range(len(road))) - set(tour), key=road[tour[-1]].item))
        best["roads"], best["length"] = (tour, np.roll(tour, -1)), road[tour, np.roll(tour, -1)].sum()
        tasks["rule"][0], queue["unfinished"], queue["bound"][1:] = -np.eye(len(road)), 1, np.inf
    return tasks, queue, best


def one_tree(cost):
    """Return the roads of the cheapest tree without city 0, and the two cheapest roads of city 0."""
    near, parent, done = cost[1].copy(), np.ones(len(cost), "i8"), np.zeros(len(cost))
    done[:2] = near[:2] = np.inf
    for _ in range(len(cost) - 2):  # Prim's algorithm
        city = near.argmin()
        done[city] = near[city] = np.inf
        row = cost[city] + done
        parent[row < near] = city
        np.minimum(near, row, out=near)
    return np.r_[2 : len(cost), 0, 0], np.r_[parent[2:], cost[0].argsort(kind="stable")[:2]]


def split(road, rule, price, best):
    """Return a better tour if this task leads to one, else None, and the parts of the task: (bound, task)."""
    base, bound, stride, before = road - FAR * rule, -np.inf, 1.0, 0.0
    for _ in range(30 if price.any() else 200):
        a, b = one_tree(base + price[:, None] + price)
        excess = np.bincount(np.r_[a, b], minlength=len(road)) - 2  # 0 for every city: this is a tour
        low = road[a, b].sum() + price @ excess + FAR * (rule[a, b] < 0).any()
        better = low <= best - 1 + 1e-6  # lengths are integers
        if not (better and excess.any()):
            return (a, b) if better else None, []
        if low > bound:
            bound, kept = low, (a, b, excess, price)
        stride *= 1.0 if low == bound else 0.85
        push, before = 0.7 * excess + 0.3 * before, excess
        price = price + stride * (best - low) / (excess @ excess) * push
    a, b, excess, price = kept
    free = np.flatnonzero((rule[a, b] == 0) & ((excess[a] > 0) | (excess[b] > 0)))
    chosen = free[road[a, b][free].argmin()]
    there, back = [a[chosen], b[chosen]], [b[chosen], a[chosen]]
    with_it, without = rule.copy(), rule.copy()
    with_it[there, back], without[there, back] = 1, -1
    full = (with_it == 1).sum(axis=0) >= 2  # these cities have both of their roads
    with_it[(with_it == 0) & (full | full[:, None])] = -1
    return None, [(bound, (with_it, price)), (bound, (without, price))]


def search(road, tasks, queue, best, lock):
    """Do tasks until none is left in the queue or at another worker; return how many this worker did."""
    done, taken, tour, parts, bounds = 0, False, None, [], queue["bound"]
    while True:
        with lock:  # one visit: return the parts of the last task and take the most promising one
            if taken:
                for slot, part in zip(np.flatnonzero(np.isinf(bounds))[: len(parts)], parts, strict=True):
                    bounds[slot], tasks[slot] = part
                queue["unfinished"] += len(parts) - 1
                if tour and road[tour].sum() < best["length"]:  # another worker may have found a better one
                    best["roads"], best["length"] = tour, road[tour].sum()
            slot, unfinished, length = bounds.argmin(), queue["unfinished"].item(), best["length"].item()
            if taken := bounds[slot] < np.inf:
                task, bounds[slot] = tasks[slot].copy(), np.inf
        if taken:
            tour, parts = None, [(0, task.item())]
            for _ in range(BATCH):
                if parts and not tour:
                    tour, more = split(road, *parts.pop()[1], length)
                    parts, done = parts + more, done + 1
        elif unfinished:
            time.sleep(0.001)  # another worker may return parts of its task
        else:
            return done


def follow(roads):
    """Return the cities in the order of the tour, from city 0 back to city 0."""
    a, b = roads
    tour = [0]
    for _ in a:
        beside = np.r_[b[a == tour[-1]], a[b == tour[-1]]].tolist()
        tour.append(beside[1] if beside[0] in tour[-2:-1] else beside[0])
    return tour


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--cities", type=int, default=51, choices=range(3, 52), metavar="N", help="3 to 51 (51)"
    )
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare with the optimum, or with one process")
    options = parser.parse_args()
    x, y = np.array(EIL51.split(), "f8").reshape(-1, 2)[: options.cities].T
    road = np.floor(np.hypot(x[:, None] - x, y[:, None] - y) + 0.5)  # TSPLIB rounds distances

    node = dsm.attach(consistency=options.consistency)
    tasks, queue, best = create(node.array, road, fill=node.rank == 0)
    node.barrier()

    started = time.perf_counter()
    my_tasks = search(road, tasks, queue, best, node.lock("queue"))
    seconds = time.perf_counter() - started

    done = node.allgather(my_tasks)
    moved = dict(node.allgather((node.node_id, node.statistics().pages_in)))
    if node.rank == 0:
        length, tour = int(best["length"]), follow(best["roads"])
        print(f"the shortest tour of {len(road)} cities has length {length}: {tour}")
        print(
            f"{seconds:.3f} s, {sum(moved.values())} pages moved between nodes; tasks of each worker: {done}"
        )
        if options.check:
            expected, source = 426, "the known optimum"
            if len(road) < 51:
                plain = create(lambda name, shape, dtype: np.zeros(shape, dtype), road, fill=True)
                search(road, *plain, contextlib.nullcontext())
                expected, source = int(plain[2]["length"]), "the result of one process with plain numpy"
            if len(set(tour)) < len(road) or not road[tour[1:], tour[:-1]].sum() == length == expected:
                sys.exit(f"wrong: this is not a tour of length {expected}")
            print(f"checked: {expected} is {source}")


if __name__ == "__main__":
    main()
