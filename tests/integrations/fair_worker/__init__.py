"""gunicorn's ``FairWorker``, on real servers."""
