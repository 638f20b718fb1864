"""Pack a knapsack by a genetic search that continues when workers die, and plot its progress.

    dsm run -n 4 --nodes 2 examples/gene_pool.py --check
    python examples/gene_pool.py --items 100 --check

The workers share a table of versioned pages.  Page 0 contains the problem.  Each worker breeds a population
of its own, publishes its best genome on its own page, and now and then adopts the genome of another worker.

A page is replaced in one step, so a worker that dies leaves a complete genome behind for the others.  There
is no leader and no barrier: the first worker to finish reports the result.  To watch the search survive, run
it with `dsm run --on-failure continue` and pass `--kill 0`.
"""

import argparse
import contextlib
import os
import signal
import sys
import time

import numpy as np

import dsm

POPULATION = 64
EPOCHS = 100  # how often a worker publishes its best genome
MIGRATION = 10  # epochs between two adoptions


def layouts(items):
    """Return the types of the problem page and of a worker's page."""
    problem = [("weight", "i8", items), ("value", "i8", items), ("capacity", "i8"), ("started", "f8")]
    worker = [("genome", "?", items), ("epochs", "i8"), ("seconds", "f8", EPOCHS), ("best", "i8", EPOCHS)]
    return np.dtype([*problem, ("reported", "i8")]), np.dtype(worker)


def record(page, layout):
    return np.frombuffer(page, layout, count=1)[0]


def pose(table, layout):
    """Return the problem.  Every worker proposes one, and the first proposal wins."""
    weight, bonus = np.random.default_rng(1).integers(1, 100, (2, *layout["weight"].shape))
    proposal = np.array([(weight, weight + bonus, weight.sum() // 3, time.time(), 0)], layout)
    with contextlib.suppress(dsm.ConflictError):
        table.update(0, proposal, expected=0)
    return record(table.read(0)[0], layout)


def fitness(genomes, problem):
    """Return the value of each selection of items, or 0 if it is too heavy."""
    return (genomes @ problem["value"]) * (genomes @ problem["weight"] <= problem["capacity"])


def breed(genomes, problem, random):
    """Return the fittest of the parents and their children, the best first."""
    mothers, fathers = random.choice(genomes, (2, POPULATION))
    children = np.where(random.random(mothers.shape) < 0.5, mothers, fathers)
    children ^= random.random(children.shape) < 2 / (1 + children.shape[1])
    family = np.concatenate([genomes, children])
    return family[np.argsort(-fitness(family, problem), kind="stable")[:POPULATION]]


def claim_report(table, layout, epoch):
    """Return True in the first worker that reaches an epoch."""
    with table.edit(0) as page:
        problem = record(page, layout)
        first = problem["reported"] < epoch
        problem["reported"] = max(problem["reported"], epoch)
    return first


def optimum(problem):
    """Solve the problem exactly, by dynamic programming."""
    best = np.zeros(problem["capacity"] + 1, "i8")
    for weight, value in zip(problem["weight"], problem["value"], strict=True):
        best[weight:] = np.maximum(best[weight:], best[:-weight] + value)
    return best[-1]


def check(pool, problem):
    for rank, worker in enumerate(pool):
        items = worker["genome"]
        weight, value = problem["weight"][items].sum(), problem["value"][items].sum()
        if weight > problem["capacity"] or value != worker["best"].max():
            sys.exit(f"wrong: the genome of worker {rank} does not have the fitness on its page")
    print("checked: every genome fits into the knapsack and has the fitness on its page")


def plot(pool, goal, path):
    from matplotlib.figure import Figure  # slow to import, and only one worker needs it

    figure = Figure(figsize=(8, 4.5), layout="constrained")
    axes = figure.subplots()
    axes.axhline(goal, color="gray", linestyle="--", label="optimum")
    for rank, worker in enumerate(pool):
        if count := worker["epochs"]:
            curve = worker["seconds"][:count], worker["best"][:count]
            axes.step(*curve, "o-", where="post", markevery=[-1], label=f"worker {rank}: {count} epochs")
    axes.set(title="Best fitness of each worker", xlabel="seconds", ylabel="value in the knapsack")
    axes.legend(loc="lower right")
    try:
        figure.savefig(path)
    except (OSError, ValueError) as error:
        sys.exit(f"cannot write the plot to {path}: {error}")
    print(f"wrote {path}")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--items", type=int, default=500, help="items to choose from (500)")
    parser.add_argument("--generations", type=int, default=10, help="generations in each epoch (10)")
    parser.add_argument("--kill", type=int, metavar="RANK", help="kill this worker during the search")
    parser.add_argument("--output", default="gene_pool.png", help="file of the plot; '' for none")
    parser.add_argument("--check", action="store_true", help="verify the published genomes")
    options = parser.parse_args()
    if options.items < 1 or options.generations < 1:
        parser.error("--items and --generations must be at least 1")

    node = dsm.attach()
    problem_layout, layout = layouts(options.items)
    table = node.pages("gene pool", 1 + node.size, max(problem_layout.itemsize, layout.itemsize))
    problem = pose(table, problem_layout)
    random = np.random.default_rng(node.rank)
    genomes = np.zeros((POPULATION, options.items), bool)

    for epoch in range(1, EPOCHS + 1):
        for _ in range(options.generations):
            genomes = breed(genomes, problem, random)
        with table.edit(1 + node.rank) as page:
            mine = record(page, layout)
            mine["genome"], mine["epochs"] = genomes[0], epoch
            if node.rank == options.kill and epoch == EPOCHS // 4:
                os.kill(os.getpid(), signal.SIGKILL)  # with the page locked and half changed
            mine["seconds"][epoch - 1] = time.time() - problem["started"]
            mine["best"][epoch - 1] = fitness(genomes[0], problem)
        if epoch % MIGRATION == 0:
            pool = [record(table.read(1 + rank)[0], layout) for rank in range(node.size)]
            genomes[-POPULATION // 4 :] = pool[random.integers(node.size)]["genome"]
            best = max(worker["best"].max() for worker in pool)
            if reporter := claim_report(table, problem_layout, epoch):
                print(f"best fitness {best}; epochs of each worker: {[int(each['epochs']) for each in pool]}")

    if reporter:
        goal = optimum(problem)
        print(f"the best knapsack has a value of {best}; the optimum is {goal}")
        if options.check:
            check(pool, problem)
        if options.output:
            plot(pool, goal, options.output)


if __name__ == "__main__":
    main()
