"""Builds the packages of one platform.

Usage: packages.py TARGET BINARIES OUTPUT

TARGET is Rust's name of the platform, and BINARIES is a directory like dist/. Each platform has a
wheel, an npm package and a tarball. musl also has the static command and a container image. The
others also have the DuckDB repository, the crate and the dbt package.

The DuckDB repository is signed with the RSA key in $MANIAC_SIGNING_KEY, or else in
~/.config/maniac/signing-key.pem, which is created if it is missing.
"""

import gzip
import hashlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile

ROOT = pathlib.Path(__file__).resolve().parent.parent
CLIENTS = ROOT / "clients"
VERSION = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
# The names of processors in npm, and in DuckDB and container images.
PROCESSORS = {"x86_64": ("x64", "amd64"), "aarch64": ("arm64", "arm64")}
# DuckDB looks for an extension in the directory of its own version.
DUCKDB_VERSIONS = [f"1.5.{patch}" for patch in range(7)] + ["2.0.0", "2.0.1"]
SIGNATURE_BYTES = 256
SIGNED_CHUNK_BYTES = 1 << 20


def run(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, **options).stdout


class Binaries:
    """A directory like dist/, and the names of its platform."""

    def __init__(self, target, directory):
        self.directory, self.machine, self.abi = (
            directory,
            target.split("-")[0],
            target.split("-")[-1],
        )
        self.node_cpu, self.architecture = PROCESSORS[self.machine]
        self.system = {"gnu": "linux", "musl": "linux-musl", "darwin": "macos"}[self.abi]
        suffix = "dylib" if self.abi == "darwin" else "so"
        self.extensions = [f"maniac.{suffix}"] + ["maniac.duckdb_extension"] * (self.abi != "musl")
        self.libraries = self.extensions + [f"libmaniac_client.{suffix}"] * (self.abi != "musl")

    def wheel_tag(self):
        """The tag for glibc states the newest release whose symbols are used."""
        if self.abi != "gnu":
            apple = {"aarch64": "macosx_11_0_arm64", "x86_64": "macosx_10_12_x86_64"}
            return apple[self.machine] if self.abi == "darwin" else f"musllinux_1_2_{self.machine}"
        versions = run(
            "readelf",
            "--version-info",
            *(self.directory / name for name in [*self.libraries, "bin/maniac"]),
        )
        major, minor = max(
            (int(major), int(minor))
            for major, minor in re.findall(rb"GLIBC_(\d+)\.(\d+)", versions)
        )
        return f"manylinux_{major}_{minor}_{self.machine}"

    def copy(self, directory, libraries):
        for folder, names in ("lib", libraries), ("bin", ["bin/maniac"]):
            (directory / folder).mkdir(parents=True)
            for name in names:
                shutil.copy(self.directory / name, directory / folder)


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
    project = shutil.copytree(
        CLIENTS / "python", staging / "python", ignore=shutil.ignore_patterns("__pycache__")
    )
    binaries.copy(project / "sqlite_maniac", binaries.extensions)
    add_licences(project)
    (project / "VERSION").write_text(VERSION)
    (project / "setup.cfg").write_text(f"[bdist_wheel]\nplat_name = {binaries.wheel_tag()}\n")
    options = ["-q", "--disable-pip-version-check", "--no-build-isolation", "--no-deps"]
    run(sys.executable, "-m", "pip", "wheel", *options, "--wheel-dir", output, project)


def npm(binaries, staging, output):
    package = shutil.copytree(CLIENTS / "node", staging / "package")
    binaries.copy(package, binaries.extensions)
    add_licences(package)
    manifest = {
        **json.loads((package / "package.json").read_text()),
        "version": VERSION,
        "cpu": [binaries.node_cpu],
    }
    libc = {"gnu": "glibc", "musl": "musl"}.get(binaries.abi)
    manifest |= {"os": ["linux"], "libc": [libc]} if libc else {"os": ["darwin"]}
    (package / "package.json").write_text(json.dumps(manifest, indent=2) + "\n")
    archive(package, output / f"sqlite-maniac-{VERSION}-{binaries.system}-{binaries.machine}.tgz")


def tarball(binaries, staging, output):
    directory = staging / f"maniac-{VERSION}-{binaries.system}-{binaries.machine}"
    binaries.copy(directory, binaries.libraries)
    shared = [
        *CLIENTS.glob("cli/maniac.*"),
        *CLIENTS.parent.glob("shared/monitoring/monitor/config/*"),
    ]
    for folder, files in ("include", binaries.directory.glob("*.h")), ("share/maniac", shared):
        for file in files:
            (directory / folder).mkdir(parents=True, exist_ok=True)
            shutil.copy(file, directory / folder)
    add_licences(directory / "share/maniac")
    archive(directory, output / f"{directory.name}.tar.gz")


def static_command(binaries, staging, output):
    directory = staging / f"maniac-{VERSION}-static-{binaries.machine}"
    directory.mkdir()
    shutil.copy(binaries.directory / "bin/maniac-static", directory / "maniac")
    add_licences(directory)
    archive(directory, output / f"{directory.name}.tar.gz")


def image(binaries, staging, output):
    """Builds the Dockerfile without a daemon, into an archive for `docker load` or `podman load`."""
    import certifi

    context, name = staging / "context", f"maniac:{VERSION}"
    (context / "empty").mkdir(parents=True)
    (context / "licences").mkdir()
    add_licences(context / "licences")
    shutil.copy(binaries.directory / "bin/maniac-static", context / "maniac")
    shutil.copy(certifi.where(), context / "cacert.pem")
    buildah = [
        "buildah",
        "--storage-driver",
        "vfs",
        "--root",
        staging / "storage",
        "--runroot",
        staging / "run",
    ]
    options = [
        "--quiet",
        "--isolation",
        "chroot",
        "--format",
        "docker",
        "--arch",
        binaries.architecture,
    ]
    run(*buildah, "build", *options, "--file", CLIENTS / "cli/Dockerfile", "--tag", name, context)
    path = output / f"maniac-{VERSION}-image-{binaries.machine}.tar"
    run(*buildah, "push", "--quiet", name, f"docker-archive:{path}:{name}")
    run(*buildah, "rmi", "--all")


def signing_key():
    key = pathlib.Path(
        os.environ.get("MANIAC_SIGNING_KEY")
        or pathlib.Path.home() / ".config/maniac/signing-key.pem"
    )
    if key.resolve().is_relative_to(ROOT):
        sys.exit(f"packages: the signing key {key} must be outside the project")
    if not key.exists():
        key.parent.mkdir(parents=True, exist_ok=True)
        run(
            "openssl",
            "genpkey",
            "-quiet",
            "-algorithm",
            "RSA",
            "-pkeyopt",
            f"rsa_keygen_bits:{8 * SIGNATURE_BYTES}",
            "-out",
            key,
        )
        print(
            f"packages: created the signing key {key}. Keep it: users' DuckDB pins its public key."
        )
    return key


def duckdb_repository(binaries, staging, output):
    """DuckDB 2.0 verifies an RSA signature over the SHA-256 of the SHA-256s of the file's chunks."""
    key, repository = signing_key(), staging / f"maniac-{VERSION}-duckdb-repository"
    platform = f"{'osx' if binaries.abi == 'darwin' else 'linux'}_{binaries.architecture}"
    body = (binaries.directory / "maniac.duckdb_extension").read_bytes()[:-SIGNATURE_BYTES]
    digests = (
        hashlib.sha256(body[at : at + SIGNED_CHUNK_BYTES]).digest()
        for at in range(0, len(body), SIGNED_CHUNK_BYTES)
    )
    signature = run("openssl", "dgst", "-sha256", "-sign", key, input=b"".join(digests))
    if len(signature) != SIGNATURE_BYTES:
        sys.exit(f"packages: {key} must be an RSA key of {8 * SIGNATURE_BYTES} bits")
    signed = staging / "maniac.duckdb_extension.gz"
    signed.write_bytes(gzip.compress(body + signature, compresslevel=6, mtime=0))
    for version in DUCKDB_VERSIONS:
        (directory := repository / f"v{version}" / platform).mkdir(parents=True)
        os.link(signed, directory / signed.name)
    (repository / ".well-known").mkdir()
    keys = {
        "version": 1,
        "signature_keys": [run("openssl", "pkey", "-in", key, "-pubout").decode()],
    }
    (repository / ".well-known/duckdb-extension-repo.json").write_text(json.dumps(keys) + "\n")
    archive(repository, output / f"{repository.name}-{platform}.tar.gz")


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
    others = (static_command, image) if binaries.abi == "musl" else (duckdb_repository, crate, dbt)
    for package in wheel, npm, tarball, *others:
        with tempfile.TemporaryDirectory() as staging:
            package(binaries, pathlib.Path(staging), output)
    sums = [
        f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n"
        for file in sorted(output.iterdir())
    ]
    (output / "SHA256SUMS").write_text("".join(sums))


if __name__ == "__main__":
    target, directory, output = sys.argv[1:]
    build(Binaries(target, pathlib.Path(directory).resolve()), pathlib.Path(output).resolve())
    print(*sorted(pathlib.Path(output).iterdir()), sep="\n")
