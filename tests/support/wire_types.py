"""Sample JSON for the wire types of any version of the platform.

As a program, it uses the source tree in the working directory. `samples` prints a document for each type, and `check`
prints the decoding errors of the documents on standard input. Both are JSON objects keyed by class name.
"""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path
from typing import Any

import msgspec
from msgspec import inspect

MODULE_PATTERNS = (
    *(f"{package}/**/types.py" for package in ("buildpack", "controller", "hostd", "router")),
    "controller/model/*.py",
    "discovery/types.py",
    "hostd/node/updates.py",
    "hostd/types/*.py",
)
VALIDATED_FIELDS = {
    "address": "192.0.2.1",
    "certificate": "-----BEGIN CERTIFICATE-----\nAA\n-----END CERTIFICATE-----\n",
    "marker": "0" * 16,
    "mesh_key": "A" * 43 + "=",
    "secret": "0" * 32,
    "token": "0" * 32,
    "url": "https://a.test/a",
    "uuid": "0" * 32,
    "version": "1.0.0",
}


def wire_types(root: Path) -> dict[str, type[msgspec.Struct]]:
    """Return the structs by class name, which stays the same when a class moves to another module."""
    types = {}
    for path in sorted(path for pattern in MODULE_PATTERNS for path in root.glob(pattern)):
        module = importlib.import_module(".".join(path.relative_to(root).with_suffix("").parts))
        assert path.samefile(str(module.__file__)), f"{module} is from another source tree"
        for value in vars(module).values():
            if isinstance(value, type) and issubclass(value, msgspec.Struct) and value.__module__ == module.__name__:
                types[value.__name__] = value
    return types


def sample(info: inspect.Type, name: str = "") -> Any:
    """Return a value of a type. A struct keeps its defaults."""
    match info:
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            return info.cls(**{field.name: sample(field.type, field.name) for field in info.fields if field.required})
        case inspect.Metadata():
            return sample(info.type, name)
        case inspect.UnionType():
            return sample(info.types[0], name)
        case inspect.EnumType():
            return next(iter(info.cls))
        case inspect.LiteralType():
            return info.values[0]
        case inspect.CollectionType():
            return [sample(info.item_type)]
        case inspect.TupleType():
            return [sample(item) for item in info.item_types]
        case inspect.DictType():
            return {sample(info.key_type): sample(info.value_type)}
        case inspect.StrType() | inspect.AnyType():
            return VALIDATED_FIELDS.get(name, "a")
        case inspect.BytesType():
            return b"a" * (info.min_length or 1)
        case inspect.BoolType():
            return True
        case inspect.IntType() | inspect.FloatType():
            return info.ge or 1
    raise TypeError(f"no sample for {info}")


def main(action: str) -> None:
    sys.path[0] = str(Path.cwd())
    types, output = wire_types(Path.cwd()), {}
    if action == "samples":
        output = {name: msgspec.json.encode(sample(inspect.type_info(cls))).decode() for name, cls in types.items()}
    else:
        from discovery.wire.fields import decode_strict  # of the working directory, as for a request

        for name, document in json.load(sys.stdin).items():
            try:
                decode_strict(document, types[name])
            except msgspec.ValidationError as error:
                output[name] = str(error)
    json.dump(output, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
