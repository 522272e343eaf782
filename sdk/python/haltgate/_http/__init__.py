"""The HTTP layer, which redirects the model requests of the common HTTP libraries to a proxy."""
