"""The internal classes that the simulations need. The judge also runs them on 0.7.0, which has other paths."""

try:
    from ezthrottle_provider.scheduling.protection.floods.neighbours import Neighbours
    from ezthrottle_provider.scheduling.statement_time import StatementTime
except ImportError:
    from ezthrottle_provider.scheduling.protection.database.neighbours import Neighbours
    from ezthrottle_provider.scheduling.protection.database.statement_time import StatementTime

__all__ = ["Neighbours", "StatementTime"]
