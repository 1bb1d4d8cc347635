"""A baseline is a guess until a hold has confirmed it. Start with ``proof``, the one test for all rules that infer."""
