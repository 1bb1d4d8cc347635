"""``ezthrottle gateway``: fair queues in front of a model server, or of an API in any language."""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import aclosing, nullcontext, suppress
from typing import Any

import click

from .common.config import find_config_file
from .common.output import CommandError
from .common.stores import open_keyrings


@click.command("gateway")
@click.argument("urls", nargs=-1, required=True, metavar="URL...")
@click.option("--host", default="127.0.0.1", show_default=True, help="The address to listen on.")
@click.option("--port", type=click.IntRange(1, 65535), default=4100, show_default=True, help="The port to listen on.")
@click.option("--config", type=click.Path(), metavar="FILE", help="The config file with [inbound].")
@click.option("--slots", type=click.IntRange(0), default=0, help="Requests that each upstream runs at once.")
@click.option("--kind", type=click.Choice(["model", "api"]), help="What the upstreams are, instead of detecting it.")
@click.option("--keys", is_flag=True, help="Accept only requests with a key of `ezthrottle keys`.")
@click.option("--user-header", default="", metavar="NAME", help="The header in which trusted_proxies name the user.")
@click.option("--timeout", type=click.IntRange(1), default=600, show_default=True, help="Seconds of silence until 504.")
@click.option("--max-body", type=click.IntRange(1), default=1024, show_default=True, help="Request size limit in MiB.")
def command(*, urls: tuple[str, ...], host: str, port: int, kind: str | None, **options: Any) -> None:
    """Pass requests on to the servers at these URLs, each customer in its turn.

    \b
    Examples:
      ezthrottle gateway http://127.0.0.1:11434 --keys --slots 1
    """
    from uvicorn.loops.auto import auto_loop_factory

    from ezthrottle_provider.gateway import app, detection, proxy, server, upstreams

    if not all(re.fullmatch(r"https?://[\w.:\[\]-]+/?", url) for url in urls):
        raise click.BadParameter("write it as http://127.0.0.1:8080, without a path or a password", param_hint="URL")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    config = find_config_file(options.pop("config"))
    options["kind"] = detection.Kind[kind.upper()] if kind else None
    keys = options["keys"] = [*open_keyrings(config)][-1] if options["keys"] else None
    if keys is not None and not keys.entries():
        raise CommandError("there is no API key yet. Create one with `ezthrottle keys create NAME`.")

    async def serve() -> None:
        servers = [upstreams.Upstream(url.rstrip("/")) for url in urls]
        relay = proxy.ReverseProxy(servers, options.pop("timeout"), options.pop("max_body") * 2**20)
        async with aclosing(relay):
            gateway = app.Gateway(relay, config, **options)
            configured = gateway.provider.config
            if options["user_header"] and not configured.trusted_proxies:
                raise CommandError("--user-header needs trusted_proxies in the config: the addresses of the front end.")
            await gateway.probe()
            if gateway.serves_models and not (gateway.slots or configured.max_concurrent):
                raise CommandError(
                    "the model server does not tell its slots: pass --slots (OLLAMA_NUM_PARALLEL). "
                    "For llama.cpp with an API key, set EZTHROTTLE_UPSTREAM_KEY instead."
                )
            click.echo(f"{host}:{port} -> {', '.join(urls)}; slots: {gateway.provider.config.max_concurrent or 'auto'}")
            if gateway.access.token_file is not None:
                gateway.access.token_file.log_hint()
            await server.make_server(gateway, host, port).serve()

    syncing_keys = keys.syncing() if keys else nullcontext()
    try:
        with suppress(KeyboardInterrupt), syncing_keys, asyncio.Runner(loop_factory=auto_loop_factory()) as runner:
            runner.run(serve())
    except ValueError as error:  # an invalid port in a URL, or a token that is too short
        raise CommandError(str(error)) from None
