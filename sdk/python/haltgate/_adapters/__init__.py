"""The code behind the framework adapters, whose public modules are in `haltgate` itself."""
