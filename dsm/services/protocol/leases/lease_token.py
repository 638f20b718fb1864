"""Lease ids and tokens.

A token contains a lease's id and one of its keys as text, ``<id>.<key>``, with 32 hexadecimal digits each.
It is safe to use in a shell, a URL or a file name.
"""

import binascii

from dsm.errors import UsageError

ID_BYTES = 16
KEY_BYTES = 16


def random_id(random: bytes) -> bytes:
    """Turn 16 random bytes into a random UUID (RFC 9562, section 5.4)."""
    return random[:6] + bytes((random[6] & 0x0F | 0x40, random[7], random[8] & 0x3F | 0x80)) + random[9:]


def show_id(identity: bytes) -> str:
    """Return an id as text for messages: a UUID or, if it is not 16 bytes long, hexadecimal digits."""
    text = identity.hex()
    if len(identity) != ID_BYTES:
        return text or "(empty)"
    return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))


def token_of(identity: bytes, key: bytes) -> str:
    """Return the token for an id and a key."""
    return f"{identity.hex()}.{key.hex()}"


def parse_token(token: str) -> tuple[bytes, bytes]:
    """Return the id and the key of a token.

    Raises
    ------
    UsageError
        The text is not a token.
    """
    identity, dot, key = token.strip().partition(".") if isinstance(token, str) else ("", "", "")
    try:
        found = binascii.unhexlify(identity.replace("-", "")), binascii.unhexlify(key)
    except binascii.Error, ValueError:
        found = b"", b""
    if not dot or len(found[0]) != ID_BYTES or len(found[1]) != KEY_BYTES:
        # A mistyped token contains most of a key, so the message must not show it.
        shown = (
            f"a string of {len(token)} characters" if isinstance(token, str) else f"a {type(token).__name__}"
        )
        raise UsageError(f"{shown} is not a lease token; pass the output of `dsm lease`, or Lease.token")
    return found
