"""Small steps with data objects, for workers and remote clients."""

import dsm

#: Keeps objects alive between the calls of a worker.
kept = []


def serve(node):
    return dsm.Server(size="1M", node=node).start().address


def call(node, method, *arguments):
    result = getattr(node, method)(*arguments)
    return result.result() if hasattr(result, "result") else result


def publish(node, name, values, pool="default"):
    obj = node.new_object(values.shape, values.dtype, meta={"name": name}, pool=pool)
    obj.array[...] = values
    node.publish(name, obj)
    return obj.handle()


def wrap(node, name, values):
    obj = node.wrap_object(values)
    node.publish(name, obj)
    return obj.handle()


def read(node, name):
    return node.need(name, 10).array


def keep(node, name):
    kept.append(node.need(name, 10))


def blocks_in_use(node, pool):
    return node.pool(pool).heap.statistics().in_use
