"""A store in one SQLite file, for one engine.

Start with ``store`` (what each change of a job's state writes), and then ``schema`` (the tables). One thread performs
all writes, and many writes share one fsync (``group_commit``).
"""
