"""The rules that keep one customer's long requests from taking a service. ``scheduling/occupancy.py`` applies them.

``occupants`` finds whose requests they are, and ``bulkheads`` caps those. Where places can be counted, ``reserve`` sets
the cap. Where they are hidden in the app, ``hidden_places`` does, with these parts:

* ``usual_traffic`` and ``witnesses`` tell whether other customers are delayed.
* ``own_time`` and ``long_or_many`` tell long requests from those that have only waited.
* ``harmless_level`` and ``route_record`` remember how many did no harm.
* ``occupant_cap`` searches for the cap, and ``stalled_routes`` holds the victims of an outage.
"""
