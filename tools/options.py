#!/usr/bin/env python3
"""Writes docs/reference/options.md from tools/options.md.in and the Rust types of the options.

A line `{{FILE STRUCT}}` of the template becomes a list of that struct's fields, each with its name,
its type and its `///` comment. `{{FILE STRUCT except FIELD}}` omits a field that users do not set.
The sources are read line by line, which works because rustfmt has formatted them.
"""

import dataclasses
import pathlib
import re
import sys
import textwrap

ROOT = pathlib.Path(__file__).resolve().parents[1]
TEMPLATE = ROOT / "tools/options.md.in"
PAGE = ROOT / "docs/reference/options.md"
LINE_LENGTH = 100

PLACEHOLDER = re.compile(r"^\{\{(\S+) (\w+)(?: except (\w+))?\}\}$", re.MULTILINE)
FIELD = re.compile(r"(?:pub(?:\(\w+\))? )?(\w+): (.+),")
VARIANT = re.compile(r"(\w+),")

# What a user calls each Rust type. `Option<T>` has the name of `T`.
TYPE_NAMES = {
    "bool": "boolean",
    "u16": "integer",
    "u32": "integer",
    "u64": "integer",
    "NonZeroU16": "integer",
    "String": "text",
    "Vec<String>": "list of text",
    "PathBuf": "path",
    "IpAddr": "IP address",
    "SocketAddr": "IP address and port",
    "Duration": "duration",
    "Interval": "duration",
    "Millis": "duration",
    "Bytes": "size",
    "BTreeMap<String, String>": "map of text",
    "Pairs": "map of text",
    "Pairs<u32>": "map of integers",
    "JsonObject": "section",
    "DashboardConfig": "section",
    "Ingestion": "section",
    "Limits": "section",
    "Maintenance": "section",
    "MirrorSection": "section",
    "Quack": "section",
    "Tenants": "section",
    "Tiers": "section",
    "VerifySettings": "section",
    "Mappings": "named sections",
    "Pairs<ViewConfig>": "named sections",
    "Vec<DatabaseSettings>": "list of sections",
    "Vec<MirrorSettings>": "list of sections",
    "Vec<PublishConfig>": "list of sections",
}
# The files that define the enums whose values are listed, and the structs that are flattened.
ENUMS = {
    "HistoryValues": "duckdb-ext/model/src/schema/mapping.rs",
    "Mode": "duckdb-ext/model/src/config/options.rs",
    "OnMismatch": "duckdb-ext/model/src/schema/mismatch.rs",
    "TimeZone": "duckdb-ext/model/src/schema/time_zone.rs",
}
FLATTENED = {"Options": "duckdb-ext/model/src/config/options.rs"}


class SourceError(Exception):
    """A Rust definition cannot be turned into an entry of the reference."""


@dataclasses.dataclass
class Member:
    """A field of a struct, or a variant of an enum."""

    declaration: str
    comment: str
    serde: dict[str, str]


def serde_arguments(attributes):
    """Returns the arguments of `#[serde(...)]`. One without a value maps to an empty text."""
    arguments = ", ".join(re.findall(r"#\[serde\((.*?)\)\]", attributes, re.DOTALL))
    return dict(re.findall(r'(\w+)(?: = "([^"]*)")?', arguments))


def definition(source, name):
    """Returns the serde arguments and the members of a struct or an enum."""
    header = rf"^(?:pub\S* )?(?:struct|enum) {name} \{{\n"
    found = re.search(rf"((?:^#\[.*\n)*){header}((?:.*\n)*?)\}}", source, re.MULTILINE)
    if found is None:
        raise SourceError(f"there is no struct or enum {name}")

    members = []
    comment = []
    attributes = ""
    for line in map(str.strip, found[2].splitlines()):
        is_in_attribute = attributes.count("[") > attributes.count("]")
        if line.startswith("///"):
            comment.append(line.removeprefix("///").strip())
        elif line.startswith("#[") or is_in_attribute:
            attributes += line
        elif line and not line.startswith("//"):
            members.append(Member(line, " ".join(comment), serde_arguments(attributes)))
            comment = []
            attributes = ""
    return serde_arguments(found[1]), members


def list_item(label, member, indent=""):
    """Returns a wrapped Markdown list item. It has no line break inside backticks."""
    if not member.comment:
        raise SourceError(f"`{member.declaration}` needs a /// comment for the reference")
    text = f"{label}: {member.comment}"
    text = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), text)
    wrapped = textwrap.fill(
        text,
        LINE_LENGTH,
        initial_indent=f"{indent}- ",
        subsequent_indent=f"{indent}  ",
        break_long_words=False,
        break_on_hyphens=False,
    )
    return wrapped.replace("\0", " ")


def choices(name):
    """Yields a nested list item for each value of an enum."""
    serde, variants = definition((ROOT / ENUMS[name]).read_text(), name)
    separator = {"snake_case": "_", "lowercase": ""}.get(serde.get("rename_all"))
    for variant in variants:
        if not VARIANT.fullmatch(variant.declaration):
            raise SourceError(f"`{variant.declaration}` of {name} is not a plain variant")
        if "rename" in variant.serde:
            value = variant.serde["rename"]
        elif separator is not None:
            value = separator.join(re.findall(r"[A-Z][a-z0-9]*", variant.declaration)).lower()
        else:
            raise SourceError(f"{name} needs rename_all with snake_case or lowercase")
        yield list_item(f"`{value}`", variant, indent="  ")


def entries(source, name, omitted=None):
    """Yields a list item for each field of a struct that a user can set."""
    serde, fields = definition(source, name)
    if "rename_all" in serde:
        raise SourceError(f"rename_all on the struct {name} is not supported")
    for field in fields:
        if "skip" in field.serde or "skip_deserializing" in field.serde:
            continue
        declared = FIELD.fullmatch(field.declaration)
        if declared is None:
            raise SourceError(f"`{field.declaration}` is not a field on one line")
        key = field.serde.get("rename", declared[1])
        rust_type = re.sub(r"^Option<(.*)>$", r"\1", declared[2])

        if key == omitted:
            continue
        if "flatten" in field.serde and rust_type in FLATTENED:
            yield from entries((ROOT / FLATTENED[rust_type]).read_text(), rust_type)
        elif "flatten" in field.serde:
            raise SourceError(f"add {rust_type} to FLATTENED in tools/options.py")
        elif rust_type in ENUMS:
            yield list_item(f"**`{key}`** (choice)", field)
            yield from choices(rust_type)
        elif rust_type in TYPE_NAMES:
            yield list_item(f"**`{key}`** ({TYPE_NAMES[rust_type]})", field)
        else:
            raise SourceError(f"add {rust_type} to TYPE_NAMES or ENUMS in tools/options.py")


def expand(placeholder):
    path, name, omitted = placeholder.groups()
    try:
        return "\n".join(entries((ROOT / path).read_text(), name, omitted))
    except SourceError as error:
        raise SourceError(f"{path}, {name}: {error}") from None


def page():
    """Returns the text of the reference."""
    text = PLACEHOLDER.sub(expand, TEMPLATE.read_text())
    if re.search(r"^\{\{", text, re.MULTILINE):
        raise SourceError(f"{TEMPLATE.name} has a placeholder that is not {{{{FILE STRUCT}}}}")
    return text


if __name__ == "__main__":
    try:
        PAGE.write_text(page())
    except SourceError as error:
        sys.exit(str(error))
