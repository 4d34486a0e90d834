"""Chooses the node that a client uses, by the rules under "Choosing a node" for all SDKs."""

import asyncio
import contextlib
import enum
import math
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from typing import Any

import aiohttp

# The wait before the first check of a node. Even across regions, a response takes less time.
_CHECK_STEP_SECONDS = 1.0
# Checks become rarer during a long wait, so that they use little of a slow link.
_MAX_CHECK_INTERVAL_SECONDS = 10.0
# Enough for a new TLS connection to another continent.
_PROBE_SECONDS = 2.0
# The time by which a node's probe precedes the probes of the other nodes.
_MIN_HEAD_START_SECONDS = 1.0
_MAX_HEAD_START_SECONDS = 64.0
# Each return doubles the wait before the next return, up to 8 times the heartbeat interval.
_MAX_RETURN_DOUBLINGS = 3
# After this many heartbeat intervals without a return, the wait starts over.
_CALM_HEARTBEATS = 20


class Health(enum.IntEnum):
    """The result of a probe, from worst to best."""

    DOWN = enum.auto()
    REJECTED = enum.auto()
    """The node returned status 4xx, which is no reason to leave it or to choose it."""
    DEGRADED = enum.auto()
    ONLINE = enum.auto()


class NodeAbandonedError(aiohttp.ClientConnectionError):
    """The client stopped waiting for a node, because another node is a better choice."""


class Visit:
    """The use of one node by a request or a stream, which `Nodes` can interrupt."""

    def __init__(self, url: str, *, is_stream: bool) -> None:
        self.url = url
        self.is_stream = is_stream
        self._is_abandoned = False
        self._timeout: asyncio.Timeout | None = None

    def abandon(self) -> None:
        """Interrupts the current or the next `interruptible` block."""
        if self._timeout and not self._is_abandoned:
            self._timeout.reschedule(0)
        self._is_abandoned = True

    @contextlib.asynccontextmanager
    async def interruptible(self) -> AsyncIterator[None]:
        """Raises `NodeAbandonedError` as soon as the node is abandoned."""
        if self._is_abandoned:
            raise NodeAbandonedError
        try:
            async with asyncio.timeout(None) as self._timeout:
                yield
        except TimeoutError:
            if self._is_abandoned:
                raise NodeAbandonedError from None
            raise
        finally:
            self._timeout = None


class Nodes:
    """The URLs that the app listed, in order of preference."""

    def __init__(
        self, urls: Sequence[str], heartbeat: float, probe: Callable[[str], Awaitable[Health]]
    ) -> None:
        self.urls = urls
        self.url = urls[0]
        """The URL of the node to use next."""
        self._heartbeat = heartbeat
        self._fetch_health = probe
        self._visits: set[Visit] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False
        self._next_check_at = dict.fromkeys(urls, 0.0)
        self._head_start = _MIN_HEAD_START_SECONDS
        self._next_return_probe_at = math.inf
        # The preferred node that was online in the last probe.
        self._candidate: str | None = None
        self._returns = 0
        self._returned_at = 0.0

    def fail_over(self, failed_url: str) -> None:
        """Moves to the next node, unless a concurrent request has already done so."""
        if self.url == failed_url:
            self._move_to(self.urls[(self.urls.index(failed_url) + 1) % len(self.urls)])

    def record_success(self) -> None:
        """Records that a request has succeeded."""
        self._head_start = _MIN_HEAD_START_SECONDS

    @contextlib.contextmanager
    def visit(self, url: str, *, is_stream: bool = False) -> Iterator[Visit]:
        """Registers a request or a stream that uses `url`."""
        self._visits.add(visit := Visit(url, is_stream=is_stream))
        try:
            yield visit
        finally:
            self._visits.remove(visit)

    @contextlib.asynccontextmanager
    async def watch(self, visit: Visit) -> AsyncIterator[None]:
        """Checks the node repeatedly during a wait. Raises `NodeAbandonedError` to move away."""
        call_later = asyncio.get_running_loop().call_later
        timer: asyncio.TimerHandle

        def tick(delay: float) -> None:
            nonlocal timer
            delay = min(delay + _CHECK_STEP_SECONDS, _MAX_CHECK_INTERVAL_SECONDS)
            timer = call_later(delay, tick, delay)
            if len(self.urls) > 1 and time.monotonic() >= self._next_check_at[visit.url]:
                self._next_check_at[visit.url] = math.inf
                self._start(self._check(visit.url))

        timer = call_later(_CHECK_STEP_SECONDS, tick, _CHECK_STEP_SECONDS)
        try:
            async with visit.interruptible():
                yield
        finally:
            timer.cancel()

    def consider_return(self, url: str) -> None:
        """Probes the nodes before `url` if that is due, and returns to one that stayed online."""
        if url != self.urls[0] and time.monotonic() >= self._next_return_probe_at:
            self._next_return_probe_at = math.inf
            self._start(self._probe_preferred(self.urls[: self.urls.index(url)]))

    async def close(self) -> None:
        """Cancels all probes."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _probe_preferred(self, preferred: Sequence[str]) -> None:
        results = await asyncio.gather(*map(self._probe, preferred))
        best = preferred[results.index(Health.ONLINE)] if Health.ONLINE in results else None
        if best is None or best != self._candidate:
            self._schedule_return_probe(best)
            return
        self._returns = min(self._returns + 1, _MAX_RETURN_DOUBLINGS)
        self._returned_at = time.monotonic()
        self._move_to(best)
        for visit in self._visits:
            if visit.is_stream and self.urls.index(visit.url) > self.urls.index(best):
                visit.abandon()

    async def _check(self, url: str) -> None:
        """Abandons the node if another node is in better health."""
        better = await self._find_better(url)
        self._next_check_at[url] = time.monotonic() + _CHECK_STEP_SECONDS
        if better is None:
            return
        visits = [visit for visit in self._visits if visit.url == url]
        # A saturated link can make every node look dead in turn. Requests must finish even then.
        if not all(visit.is_stream for visit in visits):
            self._head_start = min(2 * self._head_start, _MAX_HEAD_START_SECONDS)
        self._move_to(better)
        for visit in visits:
            visit.abandon()

    async def _find_better(self, url: str) -> str | None:
        usable = (Health.ONLINE, Health.REJECTED)
        async with asyncio.TaskGroup() as group:
            own = group.create_task(self._probe(url, self._head_start + _PROBE_SECONDS))
            await asyncio.wait([own], timeout=self._head_start)
            if own.done() and own.result() in usable:
                return None
            probes = {
                other: group.create_task(self._probe(other)) for other in self.urls if other != url
            }
        best = max(probes, key=lambda other: probes[other].result())
        is_better = probes[best].result() > max(own.result(), Health.REJECTED)
        return best if is_better and own.result() not in usable else None

    async def _probe(self, url: str, seconds: float = _PROBE_SECONDS) -> Health:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await self._fetch_health(url)
        return Health.DOWN

    def _move_to(self, url: str) -> None:
        self.url = url
        self._schedule_return_probe(None)

    def _schedule_return_probe(self, candidate: str | None) -> None:
        now = time.monotonic()
        if now - self._returned_at > _CALM_HEARTBEATS * self._heartbeat:
            self._returns = 0
        self._candidate = candidate
        delay = self._heartbeat * 2**self._returns * random.uniform(0.5, 1.5)
        self._next_return_probe_at = now + delay

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        if self._is_closed:
            coroutine.close()
            return
        self._tasks.add(task := asyncio.create_task(coroutine, name="heliograph-probe"))
        task.add_done_callback(self._tasks.discard)
