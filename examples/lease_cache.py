"""Cache pictures in leased memory, which becomes free again without any cleaning up.

    python examples/lease_cache.py --check
    dsm run -n 4 --nodes 2 examples/lease_cache.py --check

Rank 0 starts a lease server.  Every rank puts some tiles of two photographs into the cache: it takes a lease
for each tile and publishes the token of the lease in a shared array.  Then all ranks read the tiles over the
network, each rank maps its own tiles into its memory, and rank 0 reads one with `dsm get`.  When the leases
expire after `--seconds`, the server frees the memory.

The same on the command line:

    dsm serve --size 64M &
    export DSM_LEASE_TOKEN=$(dsm lease 1M 60s)
    dsm set --in photograph.jpg
    dsm get --out copy.jpg
    dsm leases
"""

import argparse
import contextlib
import os
import subprocess
import sys
import time

import numpy as np

import dsm


def load_tiles(rows):
    """Return scikit-learn's two photographs, cut into tiles of about `rows` rows."""
    try:
        from sklearn import datasets
    except ImportError as error:
        sys.exit(f"{error}. This example needs scikit-learn: pip install scikit-learn")
    pictures = datasets.load_sample_images().images
    return [tile for picture in pictures for tile in np.array_split(picture, max(1, len(picture) // rows))]


def put(client, tile, seconds):
    """Put a tile into the cache; return the token for reading it."""
    lease = client.lease(tile.nbytes, seconds)
    with contextlib.suppress(dsm.LeaseExpiredError):  # readers then miss the tile
        lease.set(tile)
    return lease.read_token


def get(client, token, like):
    """Return a tile from the cache, or None if its lease has expired."""
    try:
        data = client.open(token).get()
    except dsm.LeaseExpiredError:
        return None
    return np.frombuffer(data, like.dtype).reshape(like.shape)


def get_by_command(address, token):
    """Return the bytes that `dsm get` prints; none if the lease has expired."""
    command = [sys.executable, "-m", "dsm", "get", "--server", address]
    environment = os.environ | {"DSM_LEASE_TOKEN": token}  # other users can read command lines
    return subprocess.run(command, env=environment, capture_output=True, check=False).stdout


def map_tile(node, token):
    """Return a lease of the server and its mapped memory, or None if it has expired."""
    with contextlib.suppress(dsm.LeaseExpiredError):
        lease = node.open_lease(token)
        return lease, lease.array()


def has_expired(lease, memory):
    """Wait until a mapped lease expires; return whether an access then raises an exception."""
    while not lease.expired:
        time.sleep(0.01)
    try:
        memory.sum()
    except dsm.LeaseExpiredError:
        return True
    return False


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each lease (3)")
    parser.add_argument("--rows", type=int, default=100, help="rows of a tile (100)")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare all tiles with the photographs")
    options = parser.parse_args()
    if options.seconds <= 0 or options.rows < 1:
        parser.error("--seconds must be positive, and --rows at least 1")

    node = dsm.attach(consistency=options.consistency)
    tiles = load_tiles(options.rows)
    tokens = node.array("tokens", len(tiles), "S65")
    mine = range(len(tiles))[node.part(tiles)]

    with contextlib.ExitStack() as stack:
        address = None
        if node.rank == 0:
            address = stack.enter_context(dsm.Server("127.0.0.1:0", size="16M")).address
        client = stack.enter_context(dsm.connect(node.broadcast(address)))
        for number in mine:
            tokens[number] = put(client, tiles[number], options.seconds)
        node.barrier()

        keys = [token.decode() for token in tokens.tolist()]
        cached = [get(client, key, tile) for key, tile in zip(keys, tiles, strict=True)]
        mapped = [each for number in mine if (each := map_tile(node, keys[number]))]
        hits = sum(tile is not None for tile in cached)
        print(f"rank {node.rank}: read {hits} of {len(tiles)} tiles from the cache, mapped {len(mapped)}")
        if node.rank == 0:
            print(f"dsm get: {len(get_by_command(client.address, keys[0]))} bytes")

        while (leases := client.leases()) or client.figures()["used"]:
            if node.rank == 0:
                left = max((lease.expires_in for lease in leases), default=0.0)
                print(f"{len(leases)} leases, the last one expires in {left:.1f} s", flush=True)
            time.sleep(options.seconds / 10)
        if options.check:
            if any(
                tile is not None and (tile != right).any() for tile, right in zip(cached, tiles, strict=True)
            ):
                sys.exit("wrong: a tile from the cache differs from the photograph")
            if any(get(client, *each) is not None for each in zip(keys, tiles, strict=True)):
                sys.exit("wrong: the server returned a tile after its lease had expired")
            if not all(has_expired(*each) for each in mapped):
                sys.exit("wrong: a mapped tile could be read after its lease had expired")
        node.barrier()
        if node.rank == 0:
            print(f"{client.figures()['used']} bytes in use after the leases expired")
            if options.check:
                print("checked: all tiles equal the photographs, and none can be read any more")


if __name__ == "__main__":
    main()
