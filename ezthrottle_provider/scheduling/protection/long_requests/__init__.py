"""The rules that keep one customer's long requests from taking a service. ``occupancy.py`` applies them.

``occupants`` finds whose requests they are, and ``bulkheads`` caps those. Where a server's places can be counted,
``thread_cap`` sets the cap. Where they are hidden in the app, ``hidden_places`` does, also for streams and errors:

* ``usual_levels`` finds who runs far more requests than usual.
* ``witnesses`` tells how other customers' requests fare, and ``investigation`` whether that is the suspects' doing.
* ``cleared`` remembers those who did no harm, and notices if they go on growing.
* ``occupant_cap`` searches for the cap.

``containment`` holds the result for ``rules.py``.
"""
