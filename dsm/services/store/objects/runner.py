"""Turns a generator of requests into a method that blocks, or into a coroutine for an asyncio client."""

import functools
import inspect
from annotationlib import Format
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Concatenate, Protocol, overload

from dsm.services.protocol.store.cache import Steps
from dsm.services.store.objects.copies import LocalCopies
from dsm.services.store.objects.memory import ClusterMemory
from dsm.services.store.objects.session import ObjectSession, session_of
from dsm.services.store.session import StoreClient


class ObjectRunner:
    """Base class of nodes and clients."""

    _store: Any
    #: None in a remote client.
    _object_heaps: ClusterMemory | None = None

    @functools.cached_property
    def _local_copies(self) -> LocalCopies:
        return LocalCopies()

    def _blocking_store(self) -> StoreClient:
        store: StoreClient = self._store
        return store

    def _object_session(self) -> ObjectSession:
        return session_of(self._blocking_store(), self._object_heaps)

    def _after_releases[T](self, steps: Steps[T], checks: bool = True) -> Steps[T]:
        if checks:
            self._local_copies.check_dropped()
        yield from self._object_session().flush()
        return (yield from steps)

    def _run_steps(self, steps: Steps[Any]) -> Any:
        """Return the result of an operation; for an asyncio client, return a coroutine."""
        return self._store.run(self._after_releases(steps))

    def _run_after(self, earlier: Future[None], steps: Steps[Any]) -> Any:
        """Like `_run_steps`, but wait for `earlier` first."""
        earlier.result()
        return self._run_steps(steps)

    def _run_blocking[T](self, steps: Steps[T]) -> T:
        return self._blocking_store().run(self._after_releases(steps, checks=False))


class AsyncObjectRunner(ObjectRunner):
    """Base class of asyncio clients."""

    def _blocking_store(self) -> StoreClient:
        store: StoreClient = self._store.client
        return store


class ObjectOperation[**P, T](Protocol):
    """Tells type checkers what `operation` returns."""

    @overload
    def __get__(self, it: AsyncObjectRunner, owner: Any) -> Callable[P, Coroutine[Any, Any, T]]: ...
    @overload
    def __get__(self, it: ObjectRunner, owner: Any) -> Callable[P, T]: ...
    @overload
    def __get__(self, it: object, owner: Any) -> Callable[P, Any]: ...


def operation[**P, T](method: Callable[Concatenate[Any, P], Steps[T]]) -> ObjectOperation[P, T]:
    """Decorate a generator method of a runner, or of an object that has a `_runner`."""

    def run(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return getattr(self, "_runner", self)._run_steps(method(self, *args, **kwargs))

    public: Any = functools.wraps(method)(run)
    signature = inspect.signature(method, annotation_format=Format.STRING)
    public.__signature__ = signature.replace(
        return_annotation=signature.return_annotation[len("Steps[") : -1]
    )
    return public  # type: ignore[no-any-return]
