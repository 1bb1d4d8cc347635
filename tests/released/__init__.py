"""What holds from release to release: programs of the latest one keep working, and what any has stored opens whole.

``surface.json`` has the public surface of the latest release, and the rolling tests run its workers beside today's.
Each folder has the stored data of the commit that it is named after:

* 0.1.0: ``c4fe2bd``, ``d84a26c``
* 0.2.0: ``af22e2c``
* 0.3.0: ``bd17b68``
* 0.4.0: ``0ba4179``
* 0.5.0: ``d47792c``
* 0.6.0: ``125812f``
* 0.7.0: ``71340a4``
* 0.8.0: ``64f175d``
* 0.9.0: ``1293f01``
* 0.10.0: ``2583c14``
"""
