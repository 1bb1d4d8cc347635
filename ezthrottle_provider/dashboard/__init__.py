"""The dashboard: shows the status messages of ``monitor/``, and offers operator actions.

Start with ``app``, the ASGI and WSGI app. The modules named ``*_source`` supply its data, and
``provider_pages`` connects it to a provider.
"""
