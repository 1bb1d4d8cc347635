"""The fair semaphore for the app's own pools. It only decides: time is an argument, and the caller locks and wakes.

Nobody has asked for this semaphore, so an app that works with the plain pool must work with it. Its rules are:

1. The next place goes to the waiting customer that holds least for its weight. But a claim that has waited much
   longer than it would have in the plain pool goes first (``order.py``).
2. A request that needs a second place to return its first goes ahead. The last place is kept for such a request if all
   holders may be about to ask for one (``nesting.py``).
3. Customers that would fill the pool leave free what the others have needed lately (``reserve.py``).

Start with ``state.py``, which applies them.
"""
