"""granian as on systems where it starts its workers anew instead of forking them."""

import multiprocessing

from granian.cli import entrypoint

__all__: list[str] = []

if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    entrypoint()
