"""Servers that are ready when their block begins.

with Placement() as placement, Fleet(Serve(limiter="fair", slots=8), placement, processes=4) as fleet:
    connect to 127.0.0.1 at fleet.ports
"""

from typing import Final, Self

from testsupport.load_generator import Generator

from .apps import FIGURES
from .servers import Server

__all__ = ["Fleet"]

_START_WITHIN_S: Final = 15.0
_LOOK_EVERY_S: Final = 0.05


class Fleet(Server):
    """Some processes with the same app, all on the one core that servers have; each listens on a port of its own."""

    def __enter__(self) -> Self:
        """Wait until each has answered: it has started."""
        try:
            with Generator(self.port) as generator:
                give_up_at = generator.clock() + _START_WITHIN_S
                for port in self.ports:
                    while not _answers(generator, port):
                        if generator.clock() >= give_up_at:
                            raise TimeoutError(f"no server answers at port {port}")
                        generator.run(_LOOK_EVERY_S)
        except BaseException:  # the block is never entered, and nobody else would end them
            self.__exit__(None, None, None)
            raise
        return self


def _answers(generator: Generator, port: int) -> bool:
    try:
        generator.get(FIGURES, port=port)
    except ConnectionError:  # it has not opened its socket yet
        return False
    return True
