"""Builds the wheel, the npm and dbt packages, the tarball, the DuckDB repository and the crate.

Usage: packages.py BINARIES OUTPUT

BINARIES is a directory like dist/. The wheel's platform tag states the glibc that they need. The
DuckDB repository is signed with the RSA key in $MANIAC_SIGNING_KEY, or else in
~/.config/maniac/signing-key.pem, which is created if it is missing.
"""

import gzip
import hashlib
import json
import os
import pathlib
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile

ROOT = pathlib.Path(__file__).resolve().parent.parent
CLIENTS = ROOT / "clients"
VERSION = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
EXTENSIONS = ["maniac.so", "maniac.duckdb_extension"]
MACHINE = platform.machine()
NODE_CPU, DUCKDB_PLATFORM = {"x86_64": ("x64", "linux_amd64"), "aarch64": ("arm64", "linux_arm64")}[MACHINE]
# DuckDB looks for an extension in the directory of its own version.
DUCKDB_VERSIONS = [f"1.5.{patch}" for patch in range(7)] + ["2.0.0", "2.0.1"]
SIGNATURE_BYTES = 256
SIGNED_CHUNK_BYTES = 1 << 20


def run(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, **options).stdout


def required_glibc(binaries):
    """Returns the newest glibc release whose symbols are used, as (major, minor)."""
    symbols = run("objdump", "-T", *(binaries / name for name in [*EXTENSIONS, "libmaniac_client.so", "bin/maniac"]))
    return max((int(major), int(minor)) for major, minor in re.findall(rb"GLIBC_(\d+)\.(\d+)", symbols))


def add_binaries(binaries, directory, libraries=EXTENSIONS):
    for folder, names in ("lib", libraries), ("bin", ["bin/maniac"]):
        (directory / folder).mkdir(parents=True)
        for name in names:
            shutil.copy(binaries / name, directory / folder)


def add_licences(directory):
    for licence in ROOT.glob("LICENSE-*"):
        shutil.copy(licence, directory)


def archive(directory, path):
    def as_root(member):
        member.uid, member.gid, member.uname, member.gname = 0, 0, "root", "root"
        return member

    with tarfile.open(path, "w:gz", compresslevel=6) as tar:
        tar.add(directory, directory.name, filter=as_root)


def wheel(binaries, staging, output):
    project = shutil.copytree(CLIENTS / "python", staging / "python", ignore=shutil.ignore_patterns("__pycache__"))
    add_binaries(binaries, project / "sqlite_maniac")
    add_licences(project)
    (project / "VERSION").write_text(VERSION)
    tag = "manylinux_{}_{}_{}".format(*required_glibc(binaries), MACHINE)
    (project / "setup.cfg").write_text(f"[bdist_wheel]\nplat_name = {tag}\n")
    options = ["-q", "--disable-pip-version-check", "--no-build-isolation", "--no-deps"]
    run(sys.executable, "-m", "pip", "wheel", *options, "--wheel-dir", output, project)


def npm(binaries, staging, output):
    package = shutil.copytree(CLIENTS / "node", staging / "package")
    add_binaries(binaries, package)
    add_licences(package)
    manifest = {**json.loads((package / "package.json").read_text()), "version": VERSION, "cpu": [NODE_CPU]}
    (package / "package.json").write_text(json.dumps(manifest, indent=2) + "\n")
    archive(package, output / f"sqlite-maniac-{VERSION}.tgz")


def tarball(binaries, staging, output):
    directory = staging / f"maniac-{VERSION}-linux-{MACHINE}"
    add_binaries(binaries, directory, [*EXTENSIONS, "libmaniac_client.so"])
    shared = [*CLIENTS.glob("cli/maniac.*"), *CLIENTS.parent.glob("shared/monitor/config/*")]
    for folder, files in ("include", [binaries / "maniac.h"]), ("share/maniac", shared):
        (directory / folder).mkdir(parents=True)
        for file in files:
            shutil.copy(file, directory / folder)
    add_licences(directory / "share/maniac")
    archive(directory, output / f"{directory.name}.tar.gz")


def signing_key():
    key = pathlib.Path(os.environ.get("MANIAC_SIGNING_KEY") or pathlib.Path.home() / ".config/maniac/signing-key.pem")
    if key.resolve().is_relative_to(ROOT):
        sys.exit(f"packages: the signing key {key} must be outside the project")
    if not key.exists():
        key.parent.mkdir(parents=True, exist_ok=True)
        run("openssl", "genpkey", "-quiet", "-algorithm", "RSA", "-pkeyopt", f"rsa_keygen_bits:{8 * SIGNATURE_BYTES}", "-out", key)
        print(f"packages: created the signing key {key}. Keep it: users' DuckDB pins its public key.")
    return key


def duckdb_repository(binaries, staging, output):
    """DuckDB 2.0 verifies an RSA signature over the SHA-256 of the SHA-256s of the file's chunks."""
    key, repository = signing_key(), staging / f"maniac-{VERSION}-duckdb-repository"
    body = (binaries / "maniac.duckdb_extension").read_bytes()[:-SIGNATURE_BYTES]
    digests = (hashlib.sha256(body[at : at + SIGNED_CHUNK_BYTES]).digest() for at in range(0, len(body), SIGNED_CHUNK_BYTES))
    signature = run("openssl", "dgst", "-sha256", "-sign", key, input=b"".join(digests))
    if len(signature) != SIGNATURE_BYTES:
        sys.exit(f"packages: {key} must be an RSA key of {8 * SIGNATURE_BYTES} bits")
    signed = staging / "maniac.duckdb_extension.gz"
    signed.write_bytes(gzip.compress(body + signature, compresslevel=6, mtime=0))
    for version in DUCKDB_VERSIONS:
        (directory := repository / f"v{version}" / DUCKDB_PLATFORM).mkdir(parents=True)
        os.link(signed, directory / signed.name)
    (repository / ".well-known").mkdir()
    keys = {"version": 1, "signature_keys": [run("openssl", "pkey", "-in", key, "-pubout").decode()]}
    (repository / ".well-known/duckdb-extension-repo.json").write_text(json.dumps(keys) + "\n")
    archive(repository, output / f"{repository.name}.tar.gz")


def crate(_binaries, staging, output):
    options = ["--quiet", "--locked", "--no-verify", "--allow-dirty", "--target-dir", staging]
    run("cargo", "package", *options, "--manifest-path", CLIENTS / "rust/Cargo.toml")
    shutil.copy(staging / f"package/sqlite-maniac-{VERSION}.crate", output)


def dbt(_binaries, staging, output):
    package = shutil.copytree(CLIENTS / "dbt", staging / f"maniac-{VERSION}-dbt")
    add_licences(package)
    archive(package, output / f"{package.name}.tar.gz")


def build(binaries, output):
    """Replaces the directory `output`."""
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    for package in wheel, npm, tarball, duckdb_repository, crate, dbt:
        with tempfile.TemporaryDirectory() as staging:
            package(binaries, pathlib.Path(staging), output)
    sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(output.iterdir())]
    (output / "SHA256SUMS").write_text("".join(sums))


if __name__ == "__main__":
    build(*(pathlib.Path(argument).resolve() for argument in sys.argv[1:]))
    print(*sorted(pathlib.Path(sys.argv[2]).iterdir()), sep="\n")
