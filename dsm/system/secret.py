"""Reads and checks shared secrets: ``DSM_SECRET``, ``DSM_SECRET_FILE`` and ``--secret-file``."""

import hmac
import os
import stat
from collections.abc import Mapping

from dsm.base.parsers import decode_text
from dsm.errors import UsageError

#: Shorter secrets can be guessed from one recorded handshake.
MIN_SECRET_BYTES = 16
#: A file that is longer than this is probably not a secret.
MAX_SECRET_BYTES = 4096

_MAKE = "python3 -c 'import secrets; print(secrets.token_hex(32))'"


def make_secret() -> str:
    """Return a new secret of 64 hexadecimal digits, suitable for ``DSM_SECRET`` or a file."""
    return os.urandom(32).hex()


def load_secret(environ: Mapping[str, str]) -> bytes:
    """Return the cluster's secret.

    Parameters
    ----------
    environ : mapping
        ``DSM_SECRET`` is the secret.  If it is not set, ``DSM_SECRET_FILE`` names a file that contains the
        secret.  The file must belong to this process's user and be private.  Leading and trailing white space
        is ignored.

    Raises
    ------
    UsageError
        Neither variable is set, the secret is too short, or the file cannot be read or is not private.
    """
    if secret := find_secret(environ):
        return secret
    raise UsageError(
        "nodes of a cluster need a shared secret, but neither DSM_SECRET nor DSM_SECRET_FILE is set. Create "
        f"one with `(umask 077; {_MAKE} > ~/.dsm-secret)`, copy it to every host, "
        "and `export DSM_SECRET_FILE=~/.dsm-secret`"
    )


def find_secret(environ: Mapping[str, str]) -> bytes | None:
    """Like `load_secret`, but return None if neither variable is set."""
    if value := environ.get("DSM_SECRET"):
        return checked_secret(value, "DSM_SECRET")
    return read_secret(path) if (path := environ.get("DSM_SECRET_FILE")) else None


def read_secret(path: str, create: bool = False) -> bytes:
    """Return the secret in a private file.  With `create`, a missing file gets a new secret."""
    path = os.path.expanduser(path)
    if create and not os.path.exists(path):
        create_secret_file(path)
    return checked_secret(_read(path), path)


def trim_secret(data: bytes) -> bytes:
    """Remove what editors add to a secret: a byte order mark, UTF-16 and surrounding white space."""
    text = decode_text(data)
    is_text = "\ufffd" not in text and (text.isascii() or data.endswith(text.encode()))  # not random bytes
    return (text.encode() if is_text else data).strip()


def create_secret_file(path: str) -> None:
    """Write a new secret to a new file that only this user can read.

    Raises
    ------
    UsageError
        The file cannot be created.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise UsageError(f"cannot create the secret file {path}: {error.strerror}") from None
    with os.fdopen(descriptor, "w", encoding="ascii") as file:
        os.fchmod(descriptor, 0o600)  # the umask may have removed bits
        file.write(make_secret() + "\n")


def checked_secret(value: str | bytes, source: str) -> bytes:
    """Check a secret, and return it as `trim_secret` does.

    Parameters
    ----------
    value
        The secret as the user wrote it.
    source
        Where the secret comes from, for error messages.

    Raises
    ------
    UsageError
        The secret is too short, too long, or neither text nor bytes.
    """
    if not isinstance(value, str | bytes | bytearray):  # bytes(32) would be a predictable secret
        raise UsageError(f"the secret in {source} is a {type(value).__name__}. Pass text or bytes")
    secret = trim_secret(os.fsencode(value) if isinstance(value, str) else bytes(value))
    if len(secret) < MIN_SECRET_BYTES:
        raise UsageError(
            f"the secret in {source} has only {len(secret)} bytes, but must have at least "
            f"{MIN_SECRET_BYTES}. "
            f"Create one with `{_MAKE}`"
        )
    if len(secret) > MAX_SECRET_BYTES:
        raise UsageError(
            f"the secret in {source} is longer than {MAX_SECRET_BYTES} bytes. Create one with `{_MAKE}`"
        )
    return secret


def _read(path: str) -> bytes:
    try:
        # Without O_NONBLOCK, opening a named pipe would hang.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise UsageError(
            f"cannot read the secret file {path}: {error.strerror}. "
            f"Create it with `(umask 077; {_MAKE} > {path})`, and copy it to every host"
        ) from None
    try:
        # Check the open file, because the path may refer to a different file by now.
        _check_file(path, os.fstat(descriptor))
        return os.read(descriptor, MAX_SECRET_BYTES + 2)
    finally:
        os.close(descriptor)


def _check_file(path: str, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise UsageError(
            f"the secret file {path} is not a regular file. Name a file that contains the secret"
        )
    user = os.geteuid()
    if status.st_uid != user:
        raise UsageError(
            f"the secret file {path} belongs to user {status.st_uid}, but this process runs as user {user}. "
            f"Run `sudo chown {user} {path}`, or use a file of your own"
        )
    mode = stat.S_IMODE(status.st_mode)
    if mode & 0o077:
        raise UsageError(
            f"the secret file {path} has mode {mode:04o}, so other users may read or change it. "
            f"Run `chmod 600 {path}`"
        )


def admin_key(secret: bytes, cluster: str) -> bytes:
    """Return the proof that an administrator knows the secret of a cluster."""
    return hmac.digest(secret, b"dsm administration " + cluster.encode(), "sha256")
