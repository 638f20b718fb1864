"""The data object methods that are specific to asyncio clients."""

import asyncio
import inspect
from concurrent.futures import Future
from typing import Any

from dsm.services.protocol.store.cache import Steps
from dsm.services.store.objects.calls import CommonObjectCalls
from dsm.services.store.objects.runner import AsyncObjectRunner
from dsm.system.callbacks import Callback, check_callback


class AsyncObjectCalls(CommonObjectCalls[asyncio.Future[Any]], AsyncObjectRunner):
    """Makes every operation awaitable."""

    def _public_future(self, future: Future[Any]) -> asyncio.Future[Any]:
        return asyncio.wrap_future(future, loop=asyncio.get_running_loop())

    async def _run_after(self, earlier: Future[None], steps: Steps[Any]) -> Any:
        await self._public_future(earlier)
        return await self._run_steps(steps)

    def want(self, name: str, callback: Callback) -> asyncio.Task[Any]:
        """Call ``callback(obj)`` once a name is published.  The callback may be a coroutine function.

        Await the returned task to get the callback's result, or cancel the task to stop waiting.
        """
        check_callback(callback)

        async def deliver() -> Any:
            result = callback(await self.need(name))
            return await result if inspect.isawaitable(result) else result

        return asyncio.create_task(deliver())
