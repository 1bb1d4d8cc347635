"""Serves an app in three processes that it starts itself: ``python -m launchers.custom fork``, or ``spawn``."""

import multiprocessing
import os
import socket
import sys

import uvicorn

__all__ = ["serve"]


def serve(listener: socket.socket) -> None:
    uvicorn.Server(uvicorn.Config("worker_count_site:asgi", workers=1)).run([listener])


if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("web")
        listener.listen()
        if sys.argv[1] == "spawn":
            processes = multiprocessing.get_context("spawn")
            children = [processes.Process(target=serve, args=(listener,)) for _ in range(3)]
            for child in children:
                child.start()
            for child in children:
                child.join()
        else:
            for _ in range(3):
                if not os.fork():
                    serve(listener)
                    os._exit(0)
            os.wait()
