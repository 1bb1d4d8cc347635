"""One attempt of a job, from its request to its outcome. Start with ``sender``, and then ``result_handler``."""
