"""The rows of ``bench_breadth``. Each group is a module whose ``rows`` takes a store and a seeded ``Random``."""
