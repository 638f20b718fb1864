"""Makes the client, scheduler and workers of a Dask cluster the workers of one dsm cluster."""

try:
    from dsm.dask.plugins import Plugin
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"cannot import dsm.dask: {error}. Install Dask with `pip install 'dsm[dask]'`", name=error.name
    ) from None

__all__ = ["Plugin"]
