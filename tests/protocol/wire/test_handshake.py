"""Two real ends over a fake link authenticate each other; nothing else authenticates."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsm.errors import AuthenticationError, DSMError, InternalError, LimitError, WireError
from dsm.protocol.wire.handshake import (
    NO_CLUSTER,
    NO_NODE,
    VERSION,
    NodeHandshake,
    Peer,
    Reason,
)
from dsm.services.protocol.wire.lease_service import LeaseHandshake

SECRET = b"the secret of this cluster"
OTHER_SECRET = b"another secret, long enough"
CLUSTER = bytes(range(16))


def node_client(secret=SECRET, nonce=b"c" * 32, **more):
    return NodeHandshake(secret, nonce, **more)


def node_server(secret=SECRET, nonce=b"s" * 32, **more):
    return NodeHandshake(secret, nonce, **{"node": 0, "epoch": 7, "cluster": CLUSTER, **more})


def lease_client(secret=SECRET, nonce=b"c" * 32):
    return LeaseHandshake(secret, nonce)


def lease_server(secret=SECRET, nonce=b"s" * 32):
    return LeaseHandshake(secret, nonce)


#: Makes a client and a server of each protocol.
both_protocols = pytest.mark.parametrize(
    ("client", "server"),
    [
        pytest.param(node_client, node_server, id="nodes"),
        pytest.param(lease_client, lease_server, id="leases"),
    ],
)


def run(client, server, *, step=1 << 20, flip=None):
    """Carry bytes between both ends until neither sends; `flip`: the bit of all of them that changes."""
    outgoing, count = client.start(), 0
    ends = [server, client]
    while outgoing:
        data = bytearray(outgoing)
        if flip is not None and count <= flip // 8 < count + len(data):
            data[flip // 8 - count] ^= 1 << flip % 8
        count += len(data)
        outgoing = b"".join(ends[0].feed(bytes(data[i : i + step])) for i in range(0, len(data), step))
        ends.reverse()


# -- who authenticates -------------------------------------------------------------------------------------


@both_protocols
@pytest.mark.parametrize("step", [1, 7, 40, 60, 1 << 20])
def test_both_ends_authenticate_for_any_split_of_the_bytes(client, server, step):
    a, b = client(), server()
    run(a, b, step=step)
    assert a.done and b.done and a.leftover == b.leftover == b""


@pytest.mark.parametrize("step", [1, 1 << 20])
def test_a_lease_server_may_have_no_secret(step):
    a, b = lease_client(None), lease_server(None)
    run(a, b, step=step)
    assert a.done and b.done


def test_nodes_learn_each_others_identity():
    a, b = node_client(node=3, epoch=5, cluster=CLUSTER), node_server()
    run(a, b)
    assert a.peer == Peer(0, 7, CLUSTER)
    assert b.peer == Peer(3, 5, CLUSTER)


def test_a_joining_node_needs_neither_number_nor_cluster():
    a, b = node_client(), node_server()
    run(a, b)
    assert b.peer == Peer(NO_NODE, 0, NO_CLUSTER)
    assert a.peer.cluster == CLUSTER


def test_an_identity_is_not_believed_before_the_proof():
    a, b = node_client(node=1), node_server()
    challenge = b.feed(a.start())
    assert not b.done and b.peer is None
    proof = a.feed(challenge)
    assert not a.done and a.peer is None
    assert b.feed(proof[:-1]) == b"" and not b.done


def test_messages_between_nodes_have_fixed_sizes():
    a, b = node_client(), node_server()
    hello = a.start()
    challenge = b.feed(hello)
    proof = a.feed(challenge)
    welcome = b.feed(proof)
    assert [len(message) for message in (hello, challenge, proof, welcome)] == [62, 62, 40, 40]


@both_protocols
def test_bytes_after_the_handshake_are_left_over(client, server):
    a, b = client(), server()
    proof = a.feed(b.feed(a.start()))
    a.feed(b.feed(proof + b"early") + b"frames")
    b.feed(b" more")
    assert a.leftover == b"frames"
    assert b.leftover == b"early more"


def test_requests_may_follow_hello_when_there_is_no_secret():
    a, b = lease_client(None), lease_server(None)
    welcome = b.feed(a.start() + b"early")
    assert b.done and b.leftover == b"early"
    a.feed(welcome + b"reply")
    assert a.leftover == b"reply"


# -- who does not ------------------------------------------------------------------------------------------


@both_protocols
def test_a_client_with_another_secret_is_refused_and_told_why(client, server):
    a, b = client(OTHER_SECRET), server()
    proof = a.feed(b.feed(a.start()))
    with pytest.raises(AuthenticationError, match=r"could not prove .* same DSM_SECRET"):
        b.feed(proof)
    assert not b.done
    with pytest.raises(AuthenticationError, match="refused this connection: the secrets differ"):
        a.feed(b.refusal)


@pytest.mark.parametrize(
    ("mine", "its", "message"),
    [(None, SECRET, "asks for its secret"), (SECRET, None, "does not ask for a secret")],
)
def test_a_secret_on_one_side_only_is_an_error(mine, its, message):
    a, b = lease_client(mine), lease_server(its)
    with pytest.raises(AuthenticationError, match=message):
        run(a, b)
    assert not a.done


@both_protocols
def test_a_server_without_the_secret_does_not_convince_the_client(client, server):
    a = client()
    a.feed(server(OTHER_SECRET).feed(a.start()))
    with pytest.raises(AuthenticationError, match="could not prove"):
        a.feed(a.magic + bytes([a.version, 4, 0, 0]) + bytes(32))
    assert not a.done


def test_a_node_does_not_accept_a_welcome_without_a_challenge():
    a = node_client()
    a.start()
    with pytest.raises(AuthenticationError, match="does not ask for a secret"):
        a.feed(b"DSMH" + bytes([VERSION, 4, 0, 0]) + bytes(32))
    assert not a.done


def test_both_ends_compare_clusters():
    a, b = node_client(cluster=b"x" * 16), node_server()
    hello = bytearray(a.start())
    with pytest.raises(
        AuthenticationError, match=f"cluster {(b'x' * 16).hex()}, but this node belongs to {CLUSTER.hex()}"
    ):
        b.feed(bytes(hello))
    with pytest.raises(AuthenticationError, match="another cluster"):
        a.feed(b.refusal)

    a = node_client(cluster=b"x" * 16)
    a.start()
    hello[-16:] = NO_CLUSTER
    challenge = node_server().feed(bytes(hello))
    with pytest.raises(AuthenticationError, match="Check the address"):
        a.feed(challenge)


def test_a_node_without_a_cluster_accepts_no_node():
    with pytest.raises(WireError, match="is not in a cluster"):
        node_server(cluster=NO_CLUSTER).feed(node_client().start())


def test_another_version_is_named_from_the_first_bytes():
    a, b = node_client(), node_server()
    hello = bytearray(a.start())
    hello[4] = VERSION + 1
    with pytest.raises(WireError, match=f"version {VERSION + 1} .*, but this side speaks version {VERSION}"):
        b.feed(bytes(hello[:6]))
    with pytest.raises(WireError, match="another version"):
        a.feed(b.refusal)

    b = lease_server()
    with pytest.raises(WireError, match=r"version 9 .* this side speaks version 1"):
        b.feed(b"DSML\x09")
    assert b.refusal == LeaseHandshake.refuse(Reason.OTHER_VERSION)


@both_protocols
@pytest.mark.parametrize("garbage", [b"G", b"GET / HTTP/1.1\r\n\r\n", b"DSMX", b"SSH-2.0-x"])
def test_other_protocols_are_rejected_at_their_first_bytes(client, server, garbage):
    with pytest.raises(WireError, match="does not speak dsm's"):
        server().feed(garbage)


@both_protocols
def test_a_tls_client_is_recognized(client, server):
    with pytest.raises(WireError, match="the other side uses TLS"):
        server().feed(b"\x16\x03\x01")


def test_nodes_and_lease_clients_reject_each_other():
    with pytest.raises(WireError, match="lease protocol"):
        lease_server().feed(node_client().start())
    with pytest.raises(WireError, match="node protocol"):
        node_server().feed(lease_client().start())


def test_an_impossible_number_is_refused():
    with pytest.raises(AuthenticationError, match="node 0, which is this node's own"):
        node_server().feed(node_client(node=0).start())
    with pytest.raises(AuthenticationError, match="node 1024, which is not below 1024"):
        node_server().feed(node_client(node=1024).start())


def test_a_number_that_the_server_does_not_admit_is_refused_after_the_proof():
    a, b = node_client(node=5), node_server(admits=lambda node: f"not {node}")
    proof = a.feed(b.feed(a.start()))
    with pytest.raises(AuthenticationError, match="not 5"):
        b.feed(proof)
    with pytest.raises(AuthenticationError, match="declared dead"):
        a.feed(b.refusal)


# -- replay and reflection ---------------------------------------------------------------------------------


@both_protocols
def test_a_reflected_hello_is_rejected(client, server):
    a = client()
    with pytest.raises(WireError, match="HELLO instead of CHALLENGE"):
        a.feed(a.start())


@both_protocols
def test_a_reflected_nonce_is_rejected_even_as_a_challenge(client, server):
    a = client()
    challenge = bytearray(a.start())
    challenge[5] = 2
    with pytest.raises(AuthenticationError, match="our own challenge back"):
        a.feed(bytes(challenge))


@both_protocols
def test_a_reflected_proof_is_no_welcome(client, server):
    a = client()
    proof = bytearray(a.feed(server().feed(a.start())))
    proof[5] = 4
    with pytest.raises(AuthenticationError, match="could not prove"):
        a.feed(bytes(proof))


@both_protocols
def test_a_replayed_proof_is_refused(client, server):
    a, first = client(), server()
    hello = a.start()
    proof = a.feed(first.feed(hello))
    first.feed(proof)
    assert first.done

    second = server(nonce=b"t" * 32)
    second.feed(hello)
    with pytest.raises(AuthenticationError, match="could not prove"):
        second.feed(proof)


@both_protocols
def test_a_replayed_welcome_is_refused(client, server):
    a, b = client(), server()
    challenge = b.feed(a.start())
    welcome = b.feed(a.feed(challenge))

    again = client(nonce=b"d" * 32)
    again.start()
    again.feed(challenge)
    with pytest.raises(AuthenticationError, match="could not prove"):
        again.feed(welcome)


@both_protocols
@pytest.mark.parametrize("flip", range(0, 4 * 40 * 8, 5))
def test_a_flipped_bit_never_authenticates_both(client, server, flip):
    a, b = client(), server()
    with pytest.raises((AuthenticationError, WireError, LimitError)):
        run(a, b, flip=flip)
        raise AssertionError("authenticated")
    assert not (a.done and b.done)


@pytest.mark.parametrize("position", range(62 + 62 + 40 + 40))
def test_a_changed_byte_never_authenticates_both_nodes(position):
    a, b = node_client(node=1, cluster=CLUSTER), node_server()
    with pytest.raises((AuthenticationError, WireError, LimitError)):
        run(a, b, flip=8 * position + position % 8)
        raise AssertionError("authenticated")
    assert not (a.done and b.done)


@both_protocols
@given(data=st.lists(st.binary(max_size=90), max_size=6), prefix=st.integers(0, 6))
def test_arbitrary_bytes_never_authenticate(client, server, data, prefix):
    a = client()
    a.start()
    for end, expected in ((a, 2), (server(), 1)):
        good = end.magic + bytes([end.version, expected])
        try:
            for piece in [good[:prefix], *data]:
                end.feed(piece)
        except DSMError as error:
            assert str(error)
            with pytest.raises(type(error)):
                end.feed(b"DSM")
        assert not end.done


# -- errors ------------------------------------------------------------------------------------------------


@both_protocols
def test_a_handshake_that_failed_stays_failed(client, server):
    b = server()
    with pytest.raises(WireError) as first:
        b.feed(b"nonsense")
    with pytest.raises(WireError) as second:
        b.feed(client().start())
    assert first.value is second.value


@pytest.mark.parametrize("reason", Reason)
def test_a_refused_client_gets_the_reason(reason):
    a = lease_client()
    a.start()
    refusal = LeaseHandshake.refuse(reason)
    assert a.feed(refusal[:-1]) == b""
    with pytest.raises(DSMError, match="the lease server refused this connection: ") as refused:
        a.feed(refusal[-1:])
    assert isinstance(refused.value, LimitError) == (reason == Reason.TOO_MANY_CONNECTIONS)


def test_an_unknown_reason_is_an_error_too():
    a = node_client()
    a.start()
    with pytest.raises(AuthenticationError, match=r"unknown reason \(99\)"):
        a.feed(NodeHandshake.refuse(99))


@both_protocols
def test_a_server_does_not_accept_refusals(client, server):
    with pytest.raises(WireError, match="REFUSE instead of HELLO"):
        server().feed(client().refuse(Reason.WRONG_SECRET))


def test_misuse_by_the_caller_is_an_internal_error():
    with pytest.raises(InternalError, match="nonce must be 32 bytes long, but this one has 5"):
        node_client(nonce=b"short")
    with pytest.raises(InternalError, match="needs a secret"):
        node_client(secret=b"")
    with pytest.raises(InternalError, match="16 bytes"):
        node_client(cluster=b"x")
    a = node_client()
    a.start()
    with pytest.raises(InternalError, match="once, and before feed"):
        a.start()
