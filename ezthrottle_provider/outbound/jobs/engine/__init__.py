"""The engine: takes the next job from a store, sends its request, and saves the outcome.

Start with ``job_runner`` (the path of a job), and then ``engine`` (the thread). A ``dispatcher`` chooses the next job.
The job may wait for ``limits/``, and then ``sending/`` makes an attempt.
"""
