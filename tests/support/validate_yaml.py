#!/usr/bin/python3 -I
"""Reads {"schema": SCHEMA, "files": [YAML…]}, and prints a list of errors for each file.

Debian installs the two libraries for its own Python, which may not be the first in PATH.
"""

import json
import re
import sys

import jsonschema
import yaml


class CoreLoader(yaml.SafeLoader):
    """Types scalars as editors do, by YAML 1.2. In PyYAML's 1.1, `no` and `80:22` are no texts."""

    yaml_implicit_resolvers = {}


for tag, pattern in {
    "null": "~|null|Null|NULL|",
    "bool": "true|True|TRUE|false|False|FALSE",
    "float": r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?",
    "merge": "<<",
}.items():
    CoreLoader.add_implicit_resolver(f"tag:yaml.org,2002:{tag}", re.compile(f"({pattern})$"), None)


def load(text):
    try:
        return json.loads(text)  # PyYAML is slow, and refuses some characters that JSON allows.
    except ValueError:
        return yaml.load(text, CoreLoader)


def describe(errors):
    for error in errors:
        yield from describe(error.context) if error.context else [error.message]


request = json.load(sys.stdin.buffer)
jsonschema.Draft7Validator.check_schema(request["schema"])
validator = jsonschema.Draft7Validator(request["schema"])
files = map(load, request["files"])
json.dump([list(describe(validator.iter_errors(file))) for file in files], sys.stdout)
