"""PEP 517 build backend: packs the Python package and the npm package's WebAssembly modules, without compiling anything.

One wheel serves every platform that Wasmtime supports.
"""

import base64
import gzip
import hashlib
import io
import json
import os
import sys
import tarfile
import zipfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
# A source distribution has its own copies of the files that a checkout shares with the npm package.
IS_SDIST = (HERE / "PKG-INFO").is_file()
NPM = HERE / "npm" if IS_SDIST else HERE.parent / "npm"
LICENSE = HERE / "LICENSE" if IS_SDIST else HERE.parent.parent.parent / "LICENSE"
MODULES = ("obelysk_text.wasm", "obelysk_verify.wasm")
TAG = "py3-none-any"
# A fixed time keeps a source distribution reproducible. Some tools refuse files from before 1980.
SOURCE_UNIX_S = 1_000_000_000


def build_wheel(
    wheel_directory: str, config_settings: dict[str, str] | None = None, metadata_directory: str | None = None
) -> str:
    """Write the wheel into a folder and return its file name, as PEP 517 requires."""
    del config_settings, metadata_directory
    version = package_version()
    info = f"obelysk-{version}.dist-info"
    files = package_files() | {f"obelysk/{name}": (NPM / name).read_bytes() for name in MODULES}
    files[f"{info}/METADATA"] = metadata(version).encode()
    files[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: obelysk\nRoot-Is-Purelib: true\nTag: {TAG}\n".encode()
    files[f"{info}/licenses/LICENSE"] = LICENSE.read_bytes()
    record = "".join(f"{name},sha256={digest(content)},{len(content)}\n" for name, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    name = f"obelysk-{version}-{TAG}.whl"
    with zipfile.ZipFile(Path(wheel_directory) / name, "w", zipfile.ZIP_DEFLATED) as archive:
        for path, content in files.items():
            # ZipInfo's fixed default timestamp keeps the wheel reproducible.
            entry = zipfile.ZipInfo(path)
            entry.external_attr = 0o644 << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return name


def build_sdist(sdist_directory: str, config_settings: dict[str, str] | None = None) -> str:
    """Write the source distribution into a folder and return its file name, as PEP 517 requires."""
    del config_settings
    version = package_version()
    files = package_files() | {name: (HERE / name).read_bytes() for name in ("README.md", "backend.py", "pyproject.toml")}
    files |= {f"npm/{name}": (NPM / name).read_bytes() for name in ("package.json", *MODULES)}
    files |= {"PKG-INFO": metadata(version).encode(), "LICENSE": LICENSE.read_bytes()}
    name = f"obelysk-{version}.tar.gz"
    with (
        gzip.GzipFile(Path(sdist_directory) / name, "wb", mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as archive,
    ):
        for path, content in sorted(files.items()):
            entry = tarfile.TarInfo(f"obelysk-{version}/{path}")
            entry.size, entry.mtime = len(content), SOURCE_UNIX_S
            archive.addfile(entry, io.BytesIO(content))
    return name


def package_files() -> dict[str, bytes]:
    """Return the contents of the Python package's files, by their paths."""
    return {f"obelysk/{path.name}": path.read_bytes() for path in sorted((HERE / "obelysk").iterdir()) if path.is_file()}


def package_version() -> str:
    """Return the version of the npm package, whose modules these are."""
    if not NPM.is_dir():
        sys.exit(f"{HERE} is a copy without Obelysk's modules: install a wheel, a source distribution or a git URL")
    return str(json.loads((NPM / "package.json").read_text())["version"])


def metadata(version: str) -> str:
    """Return the contents of the wheel's METADATA file."""
    if IS_SDIST:
        return (HERE / "PKG-INFO").read_text()
    fields = {
        "Metadata-Version": "2.4",
        "Name": "obelysk",
        "Version": version,
        "Summary": "Checks Obelysk's proofs of neural-network inference",
        "License-Expression": "Apache-2.0",
        "License-File": "LICENSE",
        "Requires-Python": ">=3.10",
        "Requires-Dist": "wasmtime>=41",
        "Description-Content-Type": "text/markdown",
    }
    if repository := os.environ.get("OBELYSK_REPOSITORY"):
        fields["Project-URL"] = f"Repository, {repository}"
    head = "".join(f"{key}: {value}\n" for key, value in fields.items())
    return f"{head}\n{(HERE / 'README.md').read_text()}"


def digest(content: bytes) -> str:
    """Return a file's digest in the format of the wheel's RECORD file."""
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
