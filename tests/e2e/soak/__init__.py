"""A long run of a whole deployment, which finds leaks and errors that accumulate."""
