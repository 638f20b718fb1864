"""The statements that `comparison` runs with numpy and with dsm.numpy.  Its `Variables` explains the names."""

ELEMENTS = """
a + b; b - a; a * 2; 2.5 * a; a / b; a // b; a ** 2; a % 3; -a; abs(a); a < b; a == 1; a & b; a + 300; a + 1j
np.divmod(a, b); np.modf(a); np.frexp(a); np.sqrt(a); np.log(a); np.add(a, b, dtype=dtype); np.exp(a, order=order)
np.add(a, b, out=c); np.add(a, b, out=c, casting="unsafe", where=mask); np.multiply(a, b, where=True); a + [1]
np.divmod(a, b, out=(c, a)); np.negative(a, out=a); a.__iadd__(b); a.__imul__(a); a.__isub__(a[::-1]); a.__iadd__(a[:1])
a[1:].__iadd__(a[:-1]); np.add(a[:-1], a[1:], out=a[1:]); np.add(a, a.T); np.add(a.T, 1, out=a); np.add.outer(a, v)
a[...] = b; a[1:] = a[:-1]; a[:-1] = a[1:]; a[::-1] = a; a[..., 0] = a[..., -1]; a[:] = 300; a[:] = np.nan; a[1:] += 1
a[None] = c; a[::2] = 1.5; a[:] = private; a[:] = [1]; a[0] = a[-1]; a.fill(3); np.copyto(a, b, "unsafe", where=mask)
np.where(mask, a, b); np.where(a, 1, 2.0); np.where(mask, a, np.nan); np.clip(a, 1, 3); np.clip(a, b, None); a.clip(max=b)
np.clip(a, 0, 2, out=a); np.round(a, 1); a.round(-1); np.around(a, out=a); np.sinc(a); np.nan_to_num(a); np.angle(a)
np.nan_to_num(a, copy=False); np.digitize(a, [0, 1, 3]); np.isclose(a, b, atol=1); np.select([mask, a > 1], [a, b], 7)
np.interp(a, [0, 2, 3], [1, 5, 2]); np.ravel_multi_index((index, index), (len(a), 3), mode="clip"); a + private
a.astype(dtype); a.astype(dtype, order); a.astype(dtype, copy=False); a.astype(dtype, casting="safe"); np.astype(a, dtype)
np.add(v, 1, out=v, where=[1, *[0] * (len(v) - 1)]); np.copyto(v, 1, where=[1]); a += Level.HIGH; np.broadcast_arrays(a, 1.0); a.astype(dtype, order, copy=False); a.astype("U5"); a.astype(object); a.copy(); a.copy(order); np.copy(a); np.copy(a, order); copy.copy(a); copy.deepcopy(a)
a.flatten(); a.ravel(); a.reshape(-1); a.reshape(1, -1, order="F"); a.reshape(7, 7); np.ravel(a, order); a.T; a.real
np.concatenate([a, c], axis); np.concatenate((a, a[:1], private)); np.concatenate([a, c], None); np.concatenate([a, b])
np.concatenate([a, c], dtype=dtype); np.stack([a, c], axis); np.hstack([a, c]); np.vstack([a, c]); np.column_stack([a, c])
np.append(a, c, axis); np.roll(a, k); np.roll(a, k, axis); np.roll(a, (1, -2), (0, -1)); np.fft.fftshift(a)
np.fft.ifftshift(a, axis); np.pad(a, 1); np.pad(a, (2, 0), constant_values=3); np.pad(a, (1, 2), mode); np.pad(a, k, mode)
np.diff(a, axis=axis); np.diff(a, 2, prepend=0); np.gradient(a); np.gradient(a, 0.5, axis=axis); np.broadcast_to(a, (2, *a.shape)) + 1
"""

CREATION = """
np.empty(a.shape, dtype, order).shape; np.zeros(a.shape, dtype, order); np.ones(a.shape, dtype); np.zeros(40, "U2,f8")
np.full(a.shape, 7.5, dtype); np.full(a.shape, b); np.full(shape=30, fill_value=-0.0); np.zeros((-1, 50)); np.ones(50, (int, 2))
np.empty_like(a, dtype, order).flags.c_contiguous; np.zeros_like(a, order=order); np.ones_like(a, dtype); np.full_like(a, b)
np.full_like(a, 2.5, shape=(9, 3)); np.array(a); np.array(private, dtype, order=order); np.array(a, copy=None); np.array(a, ndmin=4)
np.asarray(a); np.asarray(a, dtype); np.asarray(private); np.ascontiguousarray(a); np.asfortranarray(a); np.asanyarray(a)
np.arange(40); np.arange(k, 50, 3); np.arange(0.1, 7, 0.3); np.arange(9, -30, -1.1); np.arange(30, dtype=dtype); np.arange(1, 9, 0)
np.linspace(k, 3.3, 41); np.linspace(0, 1, 30, False); np.meshgrid(v, range(9)); np.meshgrid(v, v, [1, 2], indexing="ij")
np.zeros(3, like=a); np.asarray(a.T, dtype=dtype); np.ascontiguousarray(a, dtype); a.repeat(2, axis); np.eye(9); np.tile(a, 2); np.repeat(a, 2, axis); np.indices((9, 3)); np.save("saved", a) or np.load("saved.npy")
"""

REDUCTIONS = """
np.sum(a, axes, keepdims=keep); a.sum(axes, dtype); a.sum(axes, initial=5); a.sum(axes, where=mask); np.prod(a, axes)
np.sum(a, 0, out=c[0]); np.min(a, axes); a.max(axes, keepdims=keep); np.max(a, axes, initial=2, where=mask); np.ptp(a, axes)
np.any(a, axes); np.all(a, axes); np.mean(a, axes, keepdims=keep); a.mean(axes, dtype); a.mean(axes, where=mask)
np.average(a, axis, weights=c); np.allclose(a, b); np.subtract.reduce(a, axis); np.bitwise_xor.reduce(a, axes); np.add.reduce(a)
np.cumsum(a); np.cumsum(a, axis); a.cumsum(axis, dtype); np.cumprod(a, axis); np.maximum.accumulate(a, axis); np.subtract.accumulate(a)
np.var(a, axes, keepdims=keep); np.std(a, axes, ddof=1); a.std(axes); a.var(axes, dtype); np.nanvar(a, axes, ddof=k)
np.nanstd(a, axes, keepdims=keep); np.nansum(a, axes); np.nanprod(a, axes); np.count_nonzero(a, axes, keepdims=keep)
np.nanmin(a, axes); np.nanmax(a, axes, keepdims=keep); np.nanmean(a, axes, keepdims=keep); np.nanmean(a, axes, dtype)
np.argmin(a); np.argmax(a, axis, keepdims=keep); a.argmin(axis); a.argmax(keepdims=keep); np.nanargmin(a, axis); np.nanargmax(a)
np.bincount(abs(index)); np.bincount(index % 5, index * 0.5, 7); np.bincount(index); np.histogram(a); np.histogram(a, 4, (0, 3), True)
np.histogram(a, [0, 1, 2.5], weights=c); np.histogram2d(v, v[::-1], (3, 2)); np.histogram2d(v, v * v, 3, [[0, 2], [0, 4]], weights=v)
np.linalg.norm(a); np.linalg.norm(a, axis=axes, keepdims=keep); np.linalg.norm(a, 1, axis); np.linalg.norm(a, 2)
np.cov(tall.T); np.cov(tall, rowvar=False, ddof=k); np.cov(a, bias=True); np.corrcoef(tall.T)
"""

LANES = """
np.fft.fft(a, axis=axis); np.fft.ifft(a, 5, axis, "ortho"); np.fft.rfft(a); np.fft.irfft(a, axis=axis); np.fft.fft2(a)
np.fft.ifft2(a, (4, 9)); np.fft.rfft2(a, norm="forward"); np.fft.irfft2(a, (9, 6)); np.fft.fftn(a); np.fft.ifftn(a, axes=axes and [axis])
np.fft.fft2(a, axes=None); np.linalg.matrix_power(stack, 1); np.fft.rfft2(stack); np.fft.rfftn(a); np.fft.irfftn(a); np.partition(a, 1, axis); np.argpartition(a, 1, axis); a.argpartition(0)
np.linalg.inv(stack); np.linalg.inv(stack * 0); np.linalg.solve(stack, stack[..., :2]); np.linalg.solve(stack, stack[0, 0])
np.linalg.cholesky(stack + stack.mT); np.linalg.pinv(stack); np.linalg.matrix_power(stack, 2); np.linalg.eigvalsh(stack, "U")
np.linalg.eigh(stack); np.linalg.det(stack); np.linalg.slogdet(stack); np.cross(stack, stack[0]); np.cross(stack, [1, 2, 3])
"""

PRODUCTS = """
a @ c.T; a.T @ c; a @ v; v @ a; a @ b; stack @ stack; stack[0] @ stack; np.matmul(a, c.mT, dtype=dtype); a.__imatmul__(c.T @ c)
np.dot(a, c.T); a.dot(v); np.dot(v, a); np.dot(a, 2); np.inner(a, c); np.vdot(a, c); np.outer(a, v); np.vecdot(a, c)
np.tensordot(a, c, ([axis], [axis])); np.tensordot(a, c, a.ndim); np.tensordot(a, v, 0); np.tensordot(a, b, 1)
np.einsum("i...,i...", a, c); np.einsum("...i,...i->...", a, b); np.einsum("ij,kj->ki", a, c, optimize=True); np.einsum("ij->ji", a)
np.einsum("eii", stack); np.einsum("eij,ejk,ekl->eil", stack, stack, stack, optimize=True); np.einsum("i...->", a, dtype=dtype)
np.linalg.qr(tall); np.linalg.qr(tall, "r"); np.linalg.qr(tall[:, [0, 0]])[1][0]; np.linalg.svd(tall, False)
np.linalg.svd(tall, compute_uv=False); np.linalg.lstsq(tall, tall[:, 0] ** 2); np.linalg.lstsq(tall, tall**2, 0.5)
"""

INDICES = """
private[index]; private[mask]; private[index, ..., None]; a[mask]; a[rows]; a[mask[..., :1]]; a[index]; a[index, 0]; a[index, index % a.shape[-1]]; a[index + 99]; a[[0, -1]]; a[:, [1, 0]]
a[..., index % a.shape[-1]]; a[1:, ..., c[(0,) * (c.ndim - 1)] > 1]; a[index, 1:]; a[index[:, None], None]; a[True]; a[mask & False]
a[mask] = 3; a[mask] = c[mask]; a[rows] = a[0]; a[rows] *= 2; a[mask] = [1, 2]; a[mask] = a[::-1][mask]; a[index] = 5; a[mask] = 300
a[index] = a[index[::-1]]; a[index, index % a.shape[-1]] = a[0, 0]; a[index + 3] = 1; a[:, [0]] = 2; a[index] += 1; a[mask] = v[:1]
np.nonzero(a); mask.nonzero(); np.where(mask); np.flatnonzero(a); np.argwhere(a); np.take(a, index); a.take(index, axis, mode="wrap")
np.take(a, index, 0); np.take_along_axis(a, np.argsort(c, axis, "stable"), axis); np.searchsorted(np.sort(v), a, "right")
np.sort(v).searchsorted(a); np.isin(a, v); np.isin(a, [1, 2], invert=True); np.add.at(a, index, 1); np.maximum.at(a, index, a[0])
stack[stack[..., 0] > 1, ::-1]; a[np.nonzero(rows), :]; a[index.reshape(3, 7).T] = index.reshape(3, 7).T.astype(a.dtype)
np.multiply.at(v, index % len(v), 0.1); a[a == 1] = Level.HIGH; np.add.at(a, index, Level.HIGH); a.compress(rows, 0)
np.subtract.at(a, index, c[index]); np.add.at(private, index, 2.5); np.negative.at(a, index); np.add.at(a, index + 3, 1)
"""

SORTING = """
np.sort(a, axis); np.sort(a, None); np.sort(v, kind="stable"); a.sort(axis); v.sort(); np.sort(v, 1); np.argsort(a, axis, stable=True)
np.argsort(a, None, "stable"); v.argsort(); np.argsort(tall[:, 0]); np.unique(a); np.unique(a, True, True, True); np.unique(a, axis=0)
np.unique(v, return_counts=True); np.median(a); np.median(a, axes, keepdims=keep); np.quantile(a, 0.3); np.quantile(a, [0, 0.77, 1], axes)
np.percentile(a, [[5], [50]]); np.percentile(a, 30, axis, method="lower"); np.nanmedian(a); np.nanmedian(a, axis); np.quantile(a, 2)
np.nanquantile(a, [0.1, 0.9]); np.nanpercentile(a, 40, axes); np.median(tall); np.percentile(tall, [1, 33.3, 99])
"""

OTHERS = """
np.ma.masked_where(mask, a).std(); a + np.ma.masked_greater(c, 1); np.ma.array(a) * c; np.kron(a, v); np.linalg.norm(a, "nuc")
np.ma.masked_invalid(a); np.ma.fix_invalid(a, mask, fill_value=1); np.ma.masked_values(c, 1); np.ma.masked_inside(x=c, v1=0, v2=1)
a * np.ma.masked_equal(c, 0); a / np.ma.masked_equal(c, 0); a < np.ma.masked_equal(c, 0); tall * np.matrix(stack[0])
pickle.loads(pickle.dumps(a)); repr(a); a.tolist(); list(a)[-1]; np.moveaxis(a, 0, -1); np.split(a, [1]); np.trace(a); np.flip(a)
np.apply_along_axis(np.sum, axis, a); np.array([a, c]); np.triu(a); np.put(a, index, 1); np.broadcast_arrays(a, b); a.view("u1")
"""

GROUPS = {
    name.lower(): [each.strip() for line in text.splitlines() for each in line.split(";") if line]
    for name, text in list(globals().items())
    if name.isupper()
}
