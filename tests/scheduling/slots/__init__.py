"""Where no number of slots is set: an ordinary service must not notice the queue, and an overloaded one needs it."""
