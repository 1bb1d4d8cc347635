"""The sender's side of webhooks. Each webhook is an ordinary job (a *delivery*), built by ``jobs/deliveries.py``.

Start with ``endpoints``, which tracks failing receivers. ``outbound/webhooks/signatures.py`` signs a delivery.
"""
