"""Converts PyTorch's tensors to numpy arrays, without importing PyTorch."""

import sys
from typing import Any

from dsm.errors import UsageError


def is_tensor(value: object) -> bool:
    """Return whether a value is a tensor."""
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    return tensor is not None and isinstance(value, tensor)


def has_numpy_dtype(tensor: Any) -> bool:
    """Return False for bfloat16 and the smaller floating-point types."""
    torch = sys.modules["torch"]
    return not tensor.is_floating_point() or tensor.dtype in (torch.float16, torch.float32, torch.float64)


def width_of(dtype: Any) -> int:
    """Return the size of a PyTorch dtype in bytes; for a complex one, that of its real part."""
    return int(dtype.itemsize) // (2 if dtype.is_complex else 1)


def values_of(value: Any) -> Any:
    """Return a tensor's values, as float32 if numpy lacks their dtype.  Return other objects as they are."""
    if not is_tensor(value):
        return value
    try:
        return (value if has_numpy_dtype(value) else value.detach().float()).numpy(force=True)
    except (TypeError, RuntimeError) as error:
        raise UsageError(
            f"cannot read the tensor's values: {_reason(error)}. Pass a plain, dense tensor"
        ) from error


def view_of(tensor: Any) -> Any:
    """Return an array with a tensor's memory.  It has integers of the same size if numpy lacks the dtype."""
    torch, tensor = sys.modules["torch"], tensor.detach()
    try:
        if not has_numpy_dtype(tensor):
            tensor = tensor.view(torch.int16 if tensor.element_size() == 2 else torch.int8)
        return tensor.numpy()
    except (TypeError, RuntimeError) as error:
        raise UsageError(
            f"cannot access the tensor's memory: {_reason(error)}. Pass a dense CPU tensor"
        ) from error


def like(tensor: Any, array: Any) -> Any:
    """Undo `view_of` for a private array that has some of the tensor's items."""
    return sys.modules["torch"].from_numpy(array).view(tensor.dtype)


def _reason(error: Exception) -> str:
    return str(error).rstrip(".")
