"""The dispatcher: one process that accepts a server's connections, queues them, and hands them to its workers.

It runs the same ``Provider`` as the middleware, with one slot for each thread of a worker. A waiting
request is a descriptor and the bytes of its head. Everything happens in one event loop, which never waits for a client
or for a worker, and runs none of the app's code.

Start with ``server``, which joins the parts. ``fair_queue`` takes a request through the provider's gate.
"""
