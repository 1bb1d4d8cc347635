"""Caps long requests, streams and the causes of errors, where the places that they take are hidden in the app.

Start with ``hidden_places``, which states the rules and joins the parts:

* ``usual_levels`` finds who runs far more requests than usual.
* ``samples`` tells how other customers' requests fare, and ``harm_check`` whether that is the suspects' doing.
* ``cleared`` remembers those who did no harm, and notices if they go on growing.
* ``cap_search`` searches for the cap.
"""
