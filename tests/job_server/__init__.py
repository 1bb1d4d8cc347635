"""The HTTP API, by real requests to a real uvicorn."""
