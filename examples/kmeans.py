"""Cluster handwritten digits with k-means; the workers share the pictures and their labels.

    dsm run -n 4 --nodes 2 examples/kmeans.py --check
    python examples/kmeans.py --points 500

Rank 0 loads scikit-learn's 1797 pictures of 8 × 8 pixels into shared memory.  In each round, every worker
assigns its points to the nearest centroids and adds them up.  `node.allreduce` combines these sums.  All
workers get the same bits, so they compute the same new centroids and stop in the same round.

The pictures move to each node once.  After that, only the sums travel, however many points there are.
"""

import argparse
import sys
import time

import numpy as np

import dsm


def load_digits(points):
    """Return `points` pictures as rows of 64 pixels; they repeat if there are not enough."""
    try:
        from sklearn import datasets
    except ImportError as error:
        sys.exit(f"{error}. This example needs scikit-learn: pip install scikit-learn")
    data = datasets.load_digits().data
    return data[np.arange(points) % len(data)]


def nearest(points, centroids):
    """Return the number of each point's nearest centroid, and the squared distance to it."""
    # A matrix product would be faster, but its rounding depends on the number of rows, so on the workers.
    distances = np.empty((len(points), len(centroids)))
    for number, centroid in enumerate(centroids):
        distances[:, number] = np.square(points - centroid).sum(axis=1)
    return distances.argmin(axis=1), distances.min(axis=1)


def sum_by_label(points, labels, clusters):
    """Return the sum of the points of each cluster, and in the last column how many there are."""
    total = np.zeros((clusters, points.shape[1] + 1))
    np.add.at(total[:, :-1], labels, points)
    np.add.at(total[:, -1], labels, 1)
    return total


def move(centroids, total):
    """Move each centroid to the mean of its points; one without points stays."""
    used = total[:, -1] > 0
    centroids[used] = total[used, :-1] / total[used, -1:]


def reference(data, clusters, rounds):
    """Compute the same in one process with plain numpy."""
    centroids, before, done = data[:clusters].copy(), None, 0
    while done < rounds and not np.array_equal(before, centroids):
        before, done = centroids.copy(), done + 1
        move(centroids, sum_by_label(data, nearest(data, before)[0], clusters))
    return centroids, nearest(data, centroids)[0], done


def check(data, centroids, labels, inertia, rounds):
    """Compare the result with plain numpy and, if the centroids have converged, with scikit-learn."""
    expected, expected_labels, done = reference(data, len(centroids), rounds)
    # The pixels are integers, so their sums are exact, and the order in which workers add does not matter.
    if not (np.array_equal(centroids, expected) and np.array_equal(labels, expected_labels)):
        sys.exit("wrong: the result differs from plain numpy")
    print("checked: the result equals that of plain numpy, bit for bit")
    if done < rounds and len(np.unique(labels)) == len(centroids):
        from sklearn.cluster import KMeans

        model = KMeans(len(centroids), init=data[: len(centroids)], n_init=1, max_iter=rounds, tol=0).fit(
            data
        )
        if not np.isclose(model.inertia_, inertia, rtol=1e-9):
            sys.exit(f"wrong: the inertia is {inertia}, but scikit-learn finds {model.inertia_}")
        print("checked: scikit-learn finds the same inertia")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--points", type=int, default=1797, help="number of pictures (1797)")
    parser.add_argument("--clusters", type=int, default=10, help="number of centroids (10)")
    parser.add_argument("--rounds", type=int, default=100, help="largest number of rounds (100)")
    parser.add_argument("--page-size", type=int, default=4096, help="bytes of a page of the pictures (4096)")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare with plain numpy and scikit-learn")
    options = parser.parse_args()
    points, clusters = options.points, options.clusters
    if not 1 <= clusters <= points or options.rounds < 1:
        parser.error("--clusters and --rounds must be at least 1, and --points at least --clusters")

    node = dsm.attach(consistency=options.consistency)
    data = node.array("data", (points, 64), page_size=options.page_size, writer=0)  # read-only for the others
    labels = node.array("labels", points, "i8")
    mine = node.part(data)
    if node.rank == 0:
        data[:] = load_digits(points)
    node.barrier()

    started = time.perf_counter()
    node.prefetch(data[mine])
    centroids, before, done = data[:clusters].copy(), None, 0
    while done < options.rounds and not np.array_equal(before, centroids):
        before, done = centroids.copy(), done + 1
        my_total = sum_by_label(data[mine], nearest(data[mine], before)[0], clusters)
        move(centroids, node.allreduce(my_total))
    seconds = time.perf_counter() - started

    labels[mine], distances = nearest(data[mine], centroids)
    inertia = node.allreduce(distances.sum())  # also a barrier, so all labels are ready
    moved = dict(node.allgather((node.node_id, node.statistics().pages_in)))
    if node.rank == 0:
        print(f"{points} points, {clusters} clusters, workers: {node.size}, nodes: {len(moved)}")
        print(f"{seconds:.3f} s, {done} rounds, {sum(moved.values())} pages moved between nodes")
        print(f"inertia {inertia:.2f}, points of each cluster: {np.bincount(labels).tolist()}")
        if options.check:
            check(np.array(data), centroids, labels, inertia, options.rounds)


if __name__ == "__main__":
    main()
