"""The methods for data objects that differ for an asyncio client."""

from __future__ import annotations

import asyncio
import inspect
from concurrent.futures import Future
from typing import Any

from dsm.callbacks import Callback, check_callback
from dsm.objects.calls import CommonObjectCalls
from dsm.objects.runner import AsyncObjectRunner


class AsyncObjectCalls(CommonObjectCalls[asyncio.Future[Any]], AsyncObjectRunner):
    """Makes every operation awaitable."""

    def _public_future(self, future: Future[Any]) -> asyncio.Future[Any]:
        return asyncio.wrap_future(future, loop=asyncio.get_running_loop())

    def want(self, name: str, callback: Callback) -> asyncio.Task[Any]:
        """Call ``callback(obj)`` once a name is published.  It may be a coroutine function.

        The returned task has the callback's result.  Cancel it to stop waiting.
        """
        check_callback(callback)

        async def deliver() -> Any:
            result = callback(await self.need(name))
            return await result if inspect.isawaitable(result) else result

        return asyncio.create_task(deliver())
