"""The parts of ``bench_incidents``: ``trials`` serves one of the ``apps``, sends it ``traffic``, and judges that."""
