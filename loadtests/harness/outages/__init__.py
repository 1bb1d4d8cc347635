"""The apps and the trials of ``bench_outages``."""
