"""Compatibility: programs written against a released commit keep working, and what they stored opens whole.

Each folder has the name of the commit that it records, since some versions were released twice:

* 0.1.0: ``c4fe2bd``, ``d84a26c``
* 0.2.0: ``af22e2c``
* 0.3.0: ``2583a42``, ``bd17b68``
* 0.4.0: ``a452fbe``, ``0ba4179``
* 0.5.0: ``6dc85f3``, ``d47792c``
* 0.6.0: ``215ded3``, ``125812f``
* 0.7.0: ``7907b34``, ``71340a4``
* 0.8.0: ``64f175d``
"""
