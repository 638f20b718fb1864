"""Encrypts and signs the values in etcd, whose connections are plain text and may be open to other users.

AES-SIV gives equal values of one key the same bytes, so a transaction can still compare the head.
"""

import hmac

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

#: Precedes every value, because older versions of OpenSSL cannot encrypt an empty one.
_PADDING = b"\0"


class ValueSeal:
    """The cipher of one cluster.  A sealed value is valid only under its own key."""

    def __init__(self, secret: bytes, cluster: bytes) -> None:
        self._key = hmac.digest(secret, b"dsm etcd values\0" + cluster, "sha512")

    def seal(self, key: str, value: bytes) -> bytes:
        """Return the bytes to store under `key`."""
        return AESSIV(self._key).encrypt(_PADDING + value, [key.encode()])

    def unseal(self, key: str, sealed: bytes) -> bytes:
        """Return the value, or raise `OSError` if no node of this cluster has written it."""
        try:
            return AESSIV(self._key).decrypt(sealed, [key.encode()]).removeprefix(_PADDING)
        except InvalidTag, ValueError:
            raise OSError(f"another program has written the key {key!r}. Restrict access to etcd") from None
