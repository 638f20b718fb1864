"""A client's stores to a data object arrive with `push`, or raise."""

import asyncio

import pytest

import dsm


@pytest.fixture(scope="module")
def address():
    with dsm.attach() as node, dsm.Server(size="1M", node=node) as server:
        yield server.address


def published(client):
    obj = client.new_object(2, "i8")
    client.publish("counts", obj, replace=True)
    return obj


def test_publishing_a_changed_copy_is_refused_until_it_is_pushed(address):
    with dsm.connect(address) as client, dsm.connect(address) as reader:
        obj = published(client)
        obj.array[:] = 2
        with pytest.raises(dsm.UsageError, match="push"):
            client.publish("again", obj)
        obj.push()
        client.publish("again", obj)
        assert reader.need("again").array.tolist() == [2, 2]


def test_closing_with_a_changed_copy_raises(address):
    client = dsm.connect(address)
    obj = published(client)
    obj.array[:] = 2
    with pytest.raises(dsm.UsageError, match="are lost"):
        client.close()
    assert client.closed


def test_dropping_a_changed_copy_fails_the_next_call(address):
    with dsm.connect(address) as client:
        published(client)
        client.need("counts").array[0] = 1
        with pytest.raises(dsm.UsageError, match="are lost"):
            client.names()


def test_an_object_that_was_never_sent_may_change(address):
    with dsm.connect(address) as client:
        client.new_object(2).array[:] = 1
        assert client.names("none") == []


def test_an_asyncio_client_raises_too(address):
    async def main():
        async with await dsm.connect_async(address) as client:
            obj = await client.new_object(2)
            await obj.push()
            obj.array[:] = 1

    with pytest.raises(dsm.UsageError, match="are lost"):
        asyncio.run(main())
