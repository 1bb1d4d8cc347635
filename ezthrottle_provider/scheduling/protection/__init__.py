"""What protects the queue."""
