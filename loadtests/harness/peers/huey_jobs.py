"""The GET as a job of huey, in a SQLite file that is synchronised at each commit."""

import urllib3
from huey import SqliteHuey

__all__ = ["Peer"]


class Peer:
    """A queue in the file at ``place``."""

    def __init__(self, url: str, place: str) -> None:
        pool = urllib3.PoolManager(maxsize=100)
        self._huey = SqliteHuey(filename=place, fsync=True, timeout=60)

        def get(number: int) -> str:
            return pool.request("GET", url).data.decode()

        self._get = self._huey.task(name="get")(get)

    def work(self) -> None:
        """Do jobs until killed."""
        self._huey.create_consumer(workers=100, periodic=False, initial_delay=0.01, max_delay=0.1).run()

    def put(self, number: int) -> None:
        """Accept a job."""
        self._get(number)

    def kept(self) -> int:
        """Return how many results there are."""
        return int(self._huey.storage.result_store_size())
