"""The systems that `features.py` times: each interface of zmesh, and its baselines."""
