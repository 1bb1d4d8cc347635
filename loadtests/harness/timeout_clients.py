"""Clients that give up, over sockets: they send independently of the answers, and leave after their timeout."""

from collections.abc import Sequence
from itertools import cycle
from random import Random

from testsupport.load_generator import Connection, Generator, Response

__all__ = ["TimeoutClients"]


class TimeoutClients:
    """Poisson arrivals of customers in turn, each client with a connection of its own."""

    def __init__(
        self, generator: Generator, requests: Sequence[bytes], *, port: int, per_s: float, timeout_s: float, seed: int
    ) -> None:
        self._generator = generator
        self._requests = cycle(requests)
        self._port = port
        self.per_s = per_s
        self._timeout_s = timeout_s
        self._random = Random(seed)
        self.useful = self.refused = self.gave_up = 0
        self._due = generator.clock()
        self._arrive()

    def reset(self) -> None:
        """Begin to count."""
        self.useful = self.refused = self.gave_up = 0

    def on_response(self, connection: Connection, response: Response) -> None:
        """Take a response in time."""
        self.useful += response.status == 200
        self.refused += response.status != 200
        connection.close()

    def on_disconnect(self, connection: Connection) -> None:
        """Count a connection that the server closed as one without a response."""
        self.gave_up += 1

    def _arrive(self) -> None:
        generator = self._generator
        self._due += self._random.expovariate(self.per_s)  # not from now: a late generator would send less
        generator.at(self._due, self._arrive)
        connection = Connection(generator, self, port=self._port)
        connection.send(next(self._requests))
        generator.at(generator.clock() + self._timeout_s, lambda: self._give_up(connection))

    def _give_up(self, connection: Connection) -> None:
        if connection.busy:
            connection.busy = False
            self.gave_up += 1
            connection.close()
