"""The HTTP layer, which meters the model requests that pass through the common HTTP libraries."""
