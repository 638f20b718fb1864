"""The version of dsm, and the rule for which hosts can work together."""

import sys

RELEASE = "0.3.0"


def mismatch(other: str, release: str, byte_order: str, this: str) -> str:
    """Explain why another host cannot work with this one; return an empty string if it can.

    `other` and `this` name the two hosts in the message.
    """
    if release != RELEASE:
        return (
            f"{other} runs dsm {release}, but {this} runs dsm {RELEASE}. "
            "Install the same version on all hosts"
        )
    if byte_order != sys.byteorder:
        return (
            f"{other} is {byte_order}-endian, but {this} is {sys.byteorder}-endian, and dsm does not convert "
            "shared memory. Use hosts with the same byte order"
        )
    return ""
