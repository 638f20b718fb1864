"""A running `dsm dashboard`, and programs for it to watch."""

import contextlib
import http.client
import json
import subprocess
import sys
import time

import numpy as np

from helpers.waiting import wait_value

#: Special in HTML and in Prometheus labels.
MARKUP = '<b id="injected">a\\"}'


class DashboardClient:
    def __init__(self, process):
        self.process = process
        self.url = process.stdout.readline().split()[-1]
        self.token = self.url.partition("?token=")[2]

    def request(self, path, body=None, **headers):
        if body is None:
            headers.setdefault("Authorization", f"Bearer {self.token}")
        with contextlib.closing(http.client.HTTPConnection(self.url.split("/")[2], timeout=60)) as connection:
            connection.request("GET" if body is None else "POST", path, body, headers)
            response = connection.getresponse()
            text = response.read().decode()
            return response.status, json.loads(text) if "json" in response.headers["Content-Type"] else text

    def get(self, path):
        status, body = self.request(path)
        assert status == 200, body
        return body

    def wait(self, look):
        return wait_value(lambda: look(self.get("/api/cluster")), 60)

    def region(self, name):
        return self.wait(lambda view: [it["region"] for it in view["regions"] if it["name"] == name])[0]

    def owners(self, name, query=""):
        return self.get(f"/api/map?region={self.region(name)}&{query}")["owners"]

    def admin(self, secret, action, **body):
        status, reply = self.request(
            f"/api/admin/{action}", json.dumps(body), Authorization=f"Bearer {secret}"
        )
        return status, reply["message"]


@contextlib.contextmanager
def dashboard(socket, interval=1e-9, options=()):
    """By default, every request observes the cluster again."""
    command = [
        sys.executable,
        "-m",
        "dsm",
        "dashboard",
        socket,
        "--listen",
        ":0",
        "--interval",
        str(interval),
        *options,
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield DashboardClient(process)
        finally:
            process.terminate()
    assert process.returncode == 0


def own_block(node, name, pages, consistency="sequential", replicas=None):
    """Write this rank's share of an array, which has one page per row."""
    array = node.array(name, (pages, 512), "f8", consistency=consistency, home="block", replicas=replicas)
    share = pages // node.size
    for rank in range(node.size):  # in turn, because read-ahead also takes the next rank's pages
        if rank == node.rank:
            array[rank * share : (rank + 1) * share] = rank + 1
        node.barrier()


def first_column(node, name):
    return node.open(name)[:, 0].tolist()


def bounce(node, rounds=4):
    totals = node.array("totals", 8192, "i8")
    for _ in range(rounds):
        totals[node.rank] += 1
        node.barrier()
        np.sum(totals)
        node.barrier()


def step_with_a_late_rank(node, late):
    """Also makes a page bounce, at little cost."""
    totals = node.array("totals", 8192, "i8")
    node.step += 1
    totals[node.rank] += 1
    if node.rank == late:
        time.sleep(0.4)
    node.barrier()


def use_everything(node, name):
    """Hold a lock, a block, a lease and an object."""
    node.lock(name).acquire()
    node.heap(name).alloc(100)
    node.lease(4096, 600)
    node.publish("object", node.new_object(10, "f4", tag=name))


def take_lock(node, name):
    node.lock(name).acquire()


def release_lock(node, name):
    node.lock(name).release()


def own_untouched_block(node, name, pages):
    """Own this rank's share of a huge array without using memory for it."""
    array = node.array(name, (pages, 512), "f8", home="block", replicas=0)
    share = pages // node.size
    node.prefetch(array[node.rank * share : (node.rank + 1) * share], write=True)


def timed(function, *arguments):
    began = time.perf_counter()
    return function(*arguments), time.perf_counter() - began
