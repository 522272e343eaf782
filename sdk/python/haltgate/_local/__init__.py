"""Local mode: `init`, `run`, `guard`, and everything that uses the `haltgate` executable."""
