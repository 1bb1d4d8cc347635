"""A baseline is a guess until a hold has confirmed it. This is the one test for all rules that infer.

``proof`` states the rule, and compares the sums of ``latencies``. ``warm_up`` holds a new worker's baselines back.
"""
