"""What the ASGI middleware knows of Starlette and FastAPI. It imports neither, unless the app has.

This is not in ``starlette_ezthrottle``, because ``ASGIFairQueue`` needs it for any such app that it wraps.
"""
