"""The suite `console`, which needs Chromium."""
