"""The same client for programs with an event loop. Each call runs in a thread, so none holds the loop up."""

from __future__ import annotations

import functools
import itertools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from drigs.client import Client

P = ParamSpec("P")
T = TypeVar("T")


async def in_thread(call: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    # Importing asyncio takes half as long as the rest of this package, and a caller with an event loop has already done so.
    import asyncio

    return await asyncio.to_thread(call, *args, **kwargs)


def _later(
    call: Callable[Concatenate[Client, P], T],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    @functools.wraps(call)
    async def later(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await in_thread(call, self.client, *args, **kwargs)

    return later


def _each(call: Callable[Concatenate[Client, P], Iterator[T]], batch: int = 1) -> Callable[Concatenate[AsyncClient, P], AsyncIterator[T]]:
    """Each switch to a thread fetches `batch` items, unless the call would wait for them."""

    @functools.wraps(call)
    async def each(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        items = call(self.client, *args, **kwargs)
        while taken := await in_thread(list, itertools.islice(items, 1 if kwargs.get("follow") else batch)):
            for item in taken:
                yield item

    return each


class AsyncClient:
    """`await client.submit(…)`, `async for line in client.logs(…)`."""

    def __init__(
        self,
        url: str | Iterable[str] | None = None,
        token: str | None = None,
        *,
        ca: str | None = None,
        timeout: float | None = None,
    ) -> None:
        self.client = Client(url, token, ca=ca, timeout=timeout)

    submit = _later(Client.submit)
    submit_many = _later(Client.submit_many)
    rerun = _later(Client.rerun)
    map = _later(Client.map)
    job = _later(Client.job)
    jobs = _each(Client.jobs)
    tasks = _each(Client.tasks)
    results = _later(Client.results)
    curves = _later(Client.curves)
    compare = _later(Client.compare)
    mean_curves = _later(Client.mean_curves)
    wait = _later(Client.wait)
    logs = _each(Client.logs, batch=10_000)
    explain = _later(Client.explain)
    cancel = _later(Client.cancel)
    hold = _later(Client.hold)
    release = _later(Client.release)
    requeue = _later(Client.requeue)
    update = _later(Client.update)
    grant = _later(Client.grant)
    revoke = _later(Client.revoke)
    workers = _later(Client.workers)
    gpus = _later(Client.gpus)
    queues = _later(Client.queues)
    status = _later(Client.status)
    metrics = _later(Client.metrics)
    share = _later(Client.share)
    usage = _later(Client.usage)
    events = _later(Client.events)
    utilization = _later(Client.utilization)
    upload = _later(Client.upload)
    artifacts = _each(Client.artifacts)
    read_artifact = _later(Client.read_artifact)
    download = _later(Client.download)
    download_code = _later(Client.download_code)
    create_dataset = _later(Client.create_dataset)
    datasets = _later(Client.datasets)
    download_dataset = _later(Client.download_dataset)
    delete_dataset = _later(Client.delete_dataset)
    set_secret = _later(Client.set_secret)
    secrets = _later(Client.secrets)
    delete_secret = _later(Client.delete_secret)
    services = _later(Client.services)
    wait_for_service = _later(Client.wait_for_service)
