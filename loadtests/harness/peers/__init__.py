"""What we measure our jobs against: popular job queues, each at its best setting, all with the same work to do.

The work is one GET to ``destination``, a server that costs next to nothing. ``saq_jobs``, ``arq_jobs``, ``taskiq_jobs``
and ``huey_jobs`` hold what each library needs for it, ``timing`` drives one of them, ``our_jobs`` does the same with
ours. They run in processes of their own, which ``trials`` starts, and the libraries in an ``environment`` of their own,
as they ask for other versions than we do; so nothing here imports more than it needs.
"""

__all__: list[str] = []
