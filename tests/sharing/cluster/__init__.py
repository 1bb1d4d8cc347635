"""A cluster under test: its processes, a model of their store, and what must be true of all of them together."""
