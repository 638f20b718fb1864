"""Small runs of the programs in `dsm.bench.kernels`."""

#: Size and number of steps.
SMALL = {
    "stencil": (100, 5),
    "cg": (4000, 5),
    "pagerank": (4000, 5),
    "gradient": (20, 5),
    "pipeline": (2000, 10),
    "transpose": (100, 3),
    "buckets": (5000, 2),
    "tasks": (100, 50),
    "embedding": (2001, 3),
    "lu": (101, 30),
    "drift": (50, 6),
    "radix": (3001, 2),
    "quicksort": (1001, 1),
    "search": (20, 30),
    "cholesky": (9, 7),
    "strips": (101, 4),
}
