"""The way of a request through the middleware. Read the modules in this order:

==================================  ====================================================================================
``asgi``, ``wsgi``                  take a request from the server, and notice when its client goes away
``admission``                       one request from its arrival to the last byte of its response
``directory``                       finds the customer of the request; ``resolver`` calls ``resolve``
``policies``                        the settings of the request's path: exempt, pool, cost, hold, priority
``quotas``                          whether a quota is used up; ``counts``, ``quota_counts`` and ``usage`` count
``gate``                            grants a slot or makes it wait, as ``scheduling`` decides; ``ticker`` keeps time
``objections``, ``refusals``        refuse a request for a pause, a quota or its streams; the 429 or 503 response
``advice``                          the headers that tell a customer its pace
``responses``, ``bodies``           let others have the slot while the app only waits for its client
==================================  ====================================================================================

``provider`` is the object that owns all of these; users configure and inspect it, and make ``changes``. ``own_terms``
holds the weight and limits of a customer that differ from its tier's. ``limits`` sets how many requests run and wait,
``hosting`` knows the server around the app and the number of its processes, and ``hints`` looks for settings that do
not fit the traffic. ``nested`` lets an API call itself, ``pricing`` calls the user's ``cost`` function, ``signals``
handles SIGHUP and the end of the process, ``snapshots`` renders the present state, ``shadow`` simulates limits that are
not enforced. ``handlers`` is what an app may say of a request; ``naming`` and ``answers`` learn its callers from that,
and ``starlette_apps`` reaches the handlers of Starlette. ``rollout`` says for whom the limits hold, and ``operating``
acts on the switch and other news from operators. ``disconnects`` asks WSGI servers for clients that have left, and
``environ`` has the names of our objects there. ``mistakes`` warns of middleware in the wrong order, and stops the start
of a server that has called the app already.
"""
