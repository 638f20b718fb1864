"""The dashboard's HTTP server.

The page's own files are public, but all data needs the token (`access`).

Other web sites must not reach it through the user's browser.  So it refuses requests from another origin, and
requests for an unknown host name, which such a site could point at this machine.  The server does not store
the cluster's secret: each administrative request brings it, and a manager checks it.
"""

import asyncio
import contextlib
import ipaddress
import logging
import signal
import socket
import ssl
import threading
from collections.abc import Callable, Collection
from concurrent.futures import Future
from functools import partial
from importlib.resources import files
from typing import Any
from urllib.parse import quote, urlsplit

import msgspec
from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.log import server_logger
from aiohttp.typedefs import Handler
from prometheus_client import generate_latest

from dsm.dashboard.access import INVITATION_PATH, DashboardAccess
from dsm.dashboard.connections import HttpConnections
from dsm.dashboard.metrics import OverviewCollector
from dsm.dashboard.model import HttpMessage, MapQuery, PageTableQuery
from dsm.dashboard.monitor import ClusterMonitor
from dsm.dashboard.openapi import ACTIONS, SECTIONS, describe_api
from dsm.errors import AuthenticationError, DSMError, NodeLostError, PageTimeoutError, UnknownNameError
from dsm.protocol.wire.monitoring.administration import AdminAction, DrainNode

_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_MEDIA = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
_SHARED_WITH_REPORT = ("theme.css", "elements.js", "breakdown.js")
#: The first match decides.
_STATUSES: dict[type[Exception], int] = {
    msgspec.MsgspecError: 400,
    UnicodeError: 400,
    AuthenticationError: 401,
    UnknownNameError: 404,
    NodeLostError: 503,
    PageTimeoutError: 504,
    DSMError: 409,
    OSError: 503,
}
_MAX_BODY_BYTES = 4096
_MAX_ACTIONS = 8


class DashboardSite:
    """Serves one monitor.

    Parameters
    ----------
    monitor
        Provides the data.
    hosts
        Host names that requests may use, besides IP addresses.
    access
        Decides who may read.
    """

    def __init__(self, monitor: ClusterMonitor, hosts: Collection[str], access: DashboardAccess) -> None:
        self._access = access
        #: The paths that need no token.
        self._public = {INVITATION_PATH}
        self._monitor = monitor
        self._hosts = {host.lower() for host in hosts}
        self._actions = asyncio.Semaphore(_MAX_ACTIONS)
        self._connections = HttpConnections()

    async def serve(
        self, listener: socket.socket, tls: ssl.SSLContext | None, started: Callable[[], None]
    ) -> None:
        """Serve until SIGINT or SIGTERM."""
        stop = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        server_logger.addFilter(_is_own_error)
        runner = web.AppRunner(self._application(), access_log=None, shutdown_timeout=1)
        await runner.setup()
        assert runner.server is not None
        accepting = asyncio.create_task(self._connections.accept(listener, runner.server, tls))
        try:
            started()
            await stop.wait()
        finally:
            accepting.cancel()
            await runner.cleanup()

    def _application(self) -> web.Application:
        application = web.Application(middlewares=[self._guard], client_max_size=_MAX_BODY_BYTES)
        get = application.router.add_get
        shared = (files("dsm.profiling") / "static" / name for name in _SHARED_WITH_REPORT)
        for file in (*files("dsm.dashboard").joinpath("static").iterdir(), *shared):
            if media := _MEDIA.get(file.name.rpartition(".")[2]):
                get("/" + file.name.removeprefix("index.html"), partial(_constant, file.read_bytes(), media))
                self._public.add(f"/{file.name}")
        get(INVITATION_PATH, self._redeem)
        get("/openapi.json", partial(_constant, msgspec.json.encode(describe_api()), "application/json"))
        get("/metrics", self._metrics)
        get("/api/cluster", partial(self._overview, None))
        for name in SECTIONS:
            get(f"/api/{name}", partial(self._overview, name))
        get("/api/map", partial(_query, MapQuery, self._monitor.page_map))
        get("/api/page_table", partial(_query, PageTableQuery, self._monitor.page_table))
        for name, action in ACTIONS.items():
            application.router.add_post(f"/api/admin/{name}", partial(self._administer, action))
            self._public.add(f"/api/admin/{name}")  # it needs the cluster's secret instead
        return application

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            self._check_site(request)
            if request.path not in self._public:
                self._access.check(request.query.get("token") or _bearer(request))
            await request.read()  # the client's deadline also covers the body
            if request.transport is None:
                raise ConnectionResetError("the client has disconnected")
            with self._connections.answering(request.transport):
                response = await handler(request)
        except web.HTTPException as error:
            response = _json(HttpMessage(error.text or error.reason), error.status)
        except tuple(_STATUSES) as error:
            status = next(status for kind, status in _STATUSES.items() if isinstance(error, kind))
            response = _json(HttpMessage(str(error)), status)
            if status == 401:
                response.headers["WWW-Authenticate"] = "Bearer"
        response.headers.update(_HEADERS)
        return response

    def _check_site(self, request: web.Request) -> None:
        host = request.headers.get("Host", "")
        if not self._is_known(host):
            raise web.HTTPForbidden(text=f"unknown host {host!r}. Start the dashboard with --allow-host NAME")
        if request.headers.get("Origin") not in (None, f"http://{host}", f"https://{host}"):
            raise web.HTTPForbidden(text="requests from other web sites are not allowed")

    def _is_known(self, host: str) -> bool:
        with contextlib.suppress(ValueError):
            name = urlsplit(f"//{host}").hostname or ""
            return name in self._hosts or bool(ipaddress.ip_address(name))
        return False

    async def _redeem(self, request: web.Request) -> web.Response:
        token = self._access.redeem(request.query_string, request.get_extra_info("socket"))
        return web.Response(status=303, headers={"Location": f"./?token={quote(token, safe='')}"})

    async def _overview(self, section: str | None, _request: web.Request) -> web.Response:
        view = await asyncio.to_thread(self._monitor.overview)
        return _json(getattr(view, section) if section else view)

    async def _metrics(self, _request: web.Request) -> web.Response:
        body = generate_latest(OverviewCollector(await asyncio.to_thread(self._monitor.overview)))
        return web.Response(body=body, headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"})

    async def _administer(self, kind: type[AdminAction], request: web.Request) -> web.Response:
        if not (secret := _bearer(request)):
            raise AuthenticationError(
                "cannot administer the cluster without its secret. Send `Authorization: Bearer SECRET`"
            )
        action: AdminAction = msgspec.json.decode(await request.read(), type=kind)
        monitor, key = self._monitor, secret.encode(errors="surrogateescape")
        await asyncio.to_thread(monitor.overview)  # finds the cluster if this is the first request
        async with self._actions:
            message = await _in_daemon_thread(partial(monitor.contact.administer, action, key))
        if isinstance(action, DrainNode):
            monitor.drained.add(action.node)
        monitor.expire()
        return _json(HttpMessage(message))


def _bearer(request: web.Request) -> str:
    scheme, _, credentials = request.headers.get("Authorization", "").partition(" ")
    return credentials.strip() if scheme.lower() == "bearer" else ""


def _is_own_error(record: logging.LogRecord) -> bool:
    """Keep malformed requests, which any client can send, out of the log."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))


async def _in_daemon_thread(call: Callable[[], str]) -> str:
    """Run a call that can take minutes.  In an executor, it would delay the exit after Ctrl-C."""
    result: Future[str] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)


async def _query(kind: type, answer: Callable[[Any], object], request: web.Request) -> web.Response:
    return _json(await asyncio.to_thread(answer, msgspec.convert(dict(request.query), kind, strict=False)))


async def _constant(body: bytes, media: str, _request: web.Request) -> web.Response:
    return web.Response(body=body, content_type=media, charset="utf-8")


def _json(value: object, status: int = 200) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), status=status, content_type="application/json")
