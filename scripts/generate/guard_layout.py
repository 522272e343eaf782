"""Reads the tables of a guard file from their definition in Rust."""

import re

LAYOUT_FILE = "crates/protocol/src/guard_config/file.rs"


def tables_by_key(source):
    """Returns the table of each key that is not at the top level."""
    layout = re.search(r"(?s)\nlayout! \{(.*?)\}", source)[1]
    return {key: table for table, keys in re.findall(r"\[(\w+)\]([^[]*)", layout) for key in keys.split()}
