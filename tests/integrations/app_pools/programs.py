"""Programs that each need a new process, because adapters are connected once. The first argument names one."""

import sys


def call(app, key="key", path="/"):
    environ = {"REQUEST_METHOD": "GET", "PATH_INFO": path, "HTTP_X_API_KEY": key, "REMOTE_ADDR": "192.0.2.1"}
    app(environ, lambda *arguments: None).close()


def queue_around(action, **options):
    from ezthrottle_provider import WSGIFairQueue

    def app(environ, start_response):
        action(environ)
        start_response("200 OK", [])
        return []

    return WSGIFairQueue(app, trust_keys=True, **options)


def engine_in(folder, **options):
    import sqlalchemy

    return sqlalchemy.create_engine(f"sqlite:///{folder}/db", poolclass=sqlalchemy.pool.QueuePool, **options)


def imported_libraries():
    call(queue_around(lambda environ: None))
    libraries = {"anyio", "asyncpg", "psycopg", "psycopg_pool", "sqlalchemy", "pools_ezthrottle"}
    print(sorted(libraries & sys.modules.keys()))


def late_import(folder):
    engines = []
    queue = queue_around(lambda environ: engines.append(engine_in(folder)) or engines[0].connect().close())
    call(queue)
    [pool] = queue.provider.snapshot().app_pools
    assert "Loader" in type(sys.modules["sqlalchemy.pool"].__loader__).__name__
    assert not type(sys.modules["sqlalchemy.pool"].__loader__).__module__.startswith("ezthrottle")
    print(pool.name, pool.size)


def early_connections(folder):
    engine = engine_in(folder)
    early = [engine.connect(), engine.connect()]
    queue = queue_around(lambda environ: engine.connect().close())
    call(queue)
    print(queue.provider.snapshot().app_pools[0].size)
    for connection in early:
        connection.close()
    print(queue.provider.snapshot().app_pools[0].size)


def unknown_version(folder):
    engine = engine_in(folder)
    pool_class = type(engine.pool)
    return_record = pool_class._do_return_conn
    pool_class._do_return_conn = lambda self, record, reason=None: return_record(self, record)
    before = dict(vars(pool_class))
    for _ in range(2):
        call(queue_around(lambda environ: engine.connect().close()))
    print("untouched" if before == vars(pool_class) else "changed")


def turned_off():
    from sqlalchemy.pool import QueuePool

    before = dict(vars(QueuePool))
    call(queue_around(lambda environ: None, fair_pools=False))
    print("untouched" if before == vars(QueuePool) else "changed")


def semaphore_in_dependency(switch):
    """Print how many of 100 requests are served, with AnyIO's number of threads and with the app's own."""
    import asyncio
    import os

    import anyio.to_thread
    from fastapi import Depends, FastAPI

    from ezthrottle_provider import ASGIFairQueue, FairSemaphore, Provider
    from testsupport.inbound.asgi_calls import Exchange

    async def serve(threads):
        provider = Provider(max_concurrent=1_000, **({} if switch == "off" else {switch: False}))
        if switch == "off":
            provider.runtime.current.is_off = True
            provider.runtime.configure(provider.config)
        gpu = FairSemaphore(2)

        def permit():
            with gpu:
                yield

        api = FastAPI()
        api.get("/x", dependencies=[Depends(permit)])(lambda: None)
        app = ASGIFairQueue(api, provider=provider)
        anyio.to_thread.current_default_thread_limiter().total_tokens = threads
        done, stuck = await asyncio.wait([Exchange().start(app) for _ in range(100)], timeout=25)
        print(sum(task.result().status == 200 for task in done), flush=True)
        if stuck:
            # The blocked threads would keep the process from ending.
            os._exit(1)

    for threads in (40, 8):
        asyncio.run(serve(threads))


def replaced_methods(*options):
    """Print the functions of other libraries' classes and modules that the middleware of each framework replaces."""
    from importlib import import_module
    from types import FunctionType

    frameworks = ("anyio", "django", "fastapi", "flask", "starlette", "uvicorn")
    libraries = (*frameworks, "asyncpg", "psycopg", "psycopg_pool", "sqlalchemy")
    for name in (*libraries, "anyio.to_thread", "django.core.wsgi", "django.core.asgi", "uvicorn.server"):
        import_module(name)

    def functions():
        found = {}
        for name, module in tuple(sys.modules.items()):
            if name.partition(".")[0] not in libraries:
                continue
            for label, value in tuple(vars(module).items()):
                # ``isinstance`` would evaluate Django's lazy objects.
                if type(value) is FunctionType:
                    found[f"{name.rpartition('.')[2]}.{label}", name] = value
                elif issubclass(type(value), type) and value.__module__.startswith(libraries):
                    own = [(method, one) for method, one in vars(value).items() if type(one) is FunctionType]
                    found |= {(f"{value.__name__}.{method}", value.__module__): one for method, one in own}
        return found

    serve_without_middleware()
    modules = set(sys.modules)
    before = functions()
    serve_each_framework(dict.fromkeys(options, False))
    changed = [key for key, function in functions().items() if function is not before.get(key)]
    print(*sorted(name for name, module in changed if module in modules))


def serve_without_middleware():
    """AnyIO loads most of its classes only when they are used."""
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    with TestClient(FastAPI()) as client:
        client.get("/")


def serve_each_framework(options):
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from fastapi import FastAPI
    from fastapi.testclient import TestClient
    from flask import Flask

    from flask_ezthrottle import FairQueue
    from starlette_ezthrottle import FairQueueMiddleware

    settings.configure(MIDDLEWARE=["django_ezthrottle.middleware.FairQueueMiddleware"], EZTHROTTLE=options)
    get_wsgi_application()

    flask_app = Flask(__name__)
    FairQueue(flask_app, **options)
    flask_app.test_client().get("/").close()

    fastapi_app = FastAPI()
    fastapi_app.add_middleware(FairQueueMiddleware, **options)
    with TestClient(fastapi_app) as client:
        client.get("/")


def under_gevent(folder):
    from gevent import monkey

    monkey.patch_all()
    import gevent
    from gevent.event import Event

    from ezthrottle_provider.testing import FakeClock

    engine = engine_in(folder, pool_size=8, max_overflow=0)
    release = Event()

    def query(environ):
        with engine.connect():
            if environ["PATH_INFO"] == "/hold":
                release.wait()

    queue = queue_around(query, clock=FakeClock())
    flood = [gevent.spawn(call, queue, "heavy", "/hold") for _ in range(20)]
    while not any(pool.waiting for pool in queue.provider.snapshot().app_pools):
        gevent.sleep(0.01)
    call(queue, "quiet")
    print("quiet is served beside", engine.pool.checkedout())
    release.set()
    gevent.joinall(flood, raise_error=True)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
