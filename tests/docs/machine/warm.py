"""Runs Python scripts in forks of one process that has imported the libraries: imports are most of a page's time.

``warm.py`` serves at the socket ``DOCS_WARM`` until its input ends. ``warm.py SCRIPT ARGUMENTS`` stands for
``python SCRIPT ARGUMENTS``: the fork gets its streams, folder and variables, and does not outlive it.
"""

import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import threading
import traceback

LIBRARIES = """
    aiohttp django.core.management django.test fastapi flask httpx prometheus_client redis requests rich.table
    ezthrottle_provider.cli ezthrottle_provider.provider ezthrottle_provider.outbound.client
""".split()
STREAMS = (0, 1, 2)


def serve(listener: socket.socket) -> None:
    listener.bind(os.environ["DOCS_WARM"])
    listener.listen()
    print("listening", flush=True)
    for name in LIBRARIES:
        importlib.import_module(name)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for the forks
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        with listener.accept()[0] as caller:
            if not os.fork():
                os.setsid()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                try:
                    caller.sendall(bytes([run_for(caller)]))
                finally:
                    os.killpg(0, signal.SIGKILL)


def run_for(caller: socket.socket) -> int:
    """Run a caller's script in this fork; return its exit code."""
    for own, theirs in zip(STREAMS, socket.recv_fds(caller, 1, len(STREAMS))[1], strict=True):
        os.dup2(theirs, own)
    folder, environment, sys.argv = json.loads(caller.makefile().readline())
    os.chdir(folder)
    os.environ.update(environment)
    sys.path[:0] = environment["PYTHONPATH"].split(os.pathsep)
    threading.Thread(target=lambda: caller.recv(1) or os.killpg(0, signal.SIGKILL), daemon=True).start()
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as end:
        return end.code or 0
    except Exception:  # as the interpreter would report it
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
    return 0


with socket.socket(socket.AF_UNIX) as connection:
    if not sys.argv[1:]:
        sys.exit(serve(connection))
    connection.connect(os.environ["DOCS_WARM"])
    socket.send_fds(connection, [b"."], STREAMS)
    connection.sendall(json.dumps([os.path.realpath("."), dict(os.environ), sys.argv[1:]]).encode() + b"\n")
    sys.exit(ord(connection.recv(1) or b"\1"))
