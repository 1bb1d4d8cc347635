"""The ledger: what each customer has used, in one store for all workers.

A request asks the store, and nothing is counted in the worker. Start with ``steps``, which has the rule of a charge,
and then read ``ledger``, which is the interface and goes on when the store fails. ``limits`` has the rule of rates and
concurrency limits, and ``holdings`` a process's part in it, with ``equal_parts`` for an outage.

============  ===============================  ===============================
              one machine                      with Redis
============  ===============================  ===============================
the store     ``file_store``, ``sql/step``     ``redis_store``, ``lua/step``
the limits    ``file_limits``, ``totals``      ``lua/limits``
the usage     ``file_report``, ``sql/usage``   ``redis_report``, ``lua/usage``
as a whole    ``file_book``                    ``redis_book``
housekeeping  ``file_upkeep``                  ``redis_eviction``
============  ===============================  ===============================

``usage`` says what is kept for the report. ``moves`` keeps it whole when an app's store changes, and ``backup`` copies
the file. ``file_format`` and ``redis_migration`` open what earlier releases have stored.
"""
