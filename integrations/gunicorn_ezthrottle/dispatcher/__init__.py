"""The dispatcher: one process that accepts a server's connections, queues them, and hands them to its workers.

It runs the same ``Provider`` as the middleware, with one slot for each *place* (a thread of a worker). A waiting
request is a descriptor and the bytes of its head. Everything happens in one event loop, which never waits for a client
or for a worker, and runs none of the app's code.

``server``       joins the parts below
``crew``         the workers and their places
``fair_queue``   takes a request through the provider's gate
``streams``      the places that requests with a ``hold`` may take
``slots``        lowers the limits by the places that are taken without a slot
``callers``      who has sent a request, as far as the workers have told
``routing``      its route, and whether it will reach the middleware
``notes``        passes log lines and events to a worker
``standby``      the next jobs, which a worker takes without waiting for this process
``lines``        the requests that need only a free place
``connections``  accepts, reads and closes connections, within the limit on descriptors
``heads``        parses the head of a request, with gunicorn's parser
"""
