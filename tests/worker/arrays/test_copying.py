"""`copying.assign` gives what an assignment gives."""

import numpy as np
import pytest

from dsm.worker.arrays import copying

VALUES = np.arange(2.0**18).reshape(512, -1)


@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize(
    "values", [VALUES, VALUES.T, VALUES[::-1], VALUES[0], VALUES.astype(int), 7], ids=np.shape
)
def test_all_items_arrive(order, values):
    target = np.zeros(VALUES.shape, order=order)
    copying.assign(target, values)
    assert (target == values).all()
