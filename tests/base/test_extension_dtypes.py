"""The text of an extension dtype can come from a file, so decoding it runs no code of its choice."""

import json
import sys

import pytest

from dsm.base.dtypes import decode_dtype
from dsm.errors import UsageError


@pytest.mark.parametrize(("module", "name"), [("this", "s"), ("os", "getpid"), ("builtins", "object")])
def test_only_scalar_types_of_loaded_modules_are_found(module, name):
    with pytest.raises(UsageError, match="import it first"):
        decode_dtype(json.dumps({"module": module, "name": name}))
    assert "this" not in sys.modules
