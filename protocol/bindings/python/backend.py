"""PEP 517 build backend: packs the Python package and the verifier's shared library, built by cargo, into a wheel.

Python calls the library through ctypes, so one wheel serves every version of Python on a platform. A source distribution
has the Rust sources of the whole workspace, because Cargo.lock is valid only with all its members.
"""

import base64
import gzip
import hashlib
import io
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
# The folder of the Cargo workspace in a source distribution.
WORKSPACE = "rust"
ROOT = HERE / WORKSPACE if (HERE / WORKSPACE).is_dir() else HERE.parent.parent.parent
# A fixed time keeps a source distribution reproducible. Some tools refuse files from before 1980.
SOURCE_UNIX_S = 1_000_000_000
LIBRARIES = {"win32": "obelysk_verify.dll", "darwin": "libobelysk_verify.dylib"}
LIBRARY = LIBRARIES.get(sys.platform, "libobelysk_verify.so")


def build_wheel(
    wheel_directory: str, config_settings: dict[str, str] | None = None, metadata_directory: str | None = None
) -> str:
    """Write the wheel into a folder and return its file name, as PEP 517 requires."""
    del config_settings, metadata_directory
    version = workspace_version()
    library = build_library()
    tag = f"py3-none-{platform(library)}"
    info = f"obelysk-{version}.dist-info"
    files = package_files()
    files[f"obelysk/{LIBRARY}"] = library.read_bytes()
    files[f"{info}/METADATA"] = metadata(version).encode()
    files[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: obelysk\nRoot-Is-Purelib: false\nTag: {tag}\n".encode()
    files[f"{info}/licenses/LICENSE"] = (ROOT / "LICENSE").read_bytes()
    record = "".join(f"{name},sha256={digest(content)},{len(content)}\n" for name, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    name = f"obelysk-{version}-{tag}.whl"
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
    version = workspace_version()
    files = package_files() | {name: (HERE / name).read_bytes() for name in ("README.md", "backend.py", "pyproject.toml")}
    files |= {f"{WORKSPACE}/{path.relative_to(ROOT).as_posix()}": path.read_bytes() for path in workspace_files()}
    files |= {"PKG-INFO": metadata(version).encode(), "LICENSE": (ROOT / "LICENSE").read_bytes()}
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


def workspace_files() -> set[Path]:
    """Return the files that cargo needs to load the workspace and to build the verifier."""
    members = (ROOT / "Cargo.toml").read_text().partition("\nmembers = [")[2].partition("]")[0]
    files = {ROOT / name for name in ("Cargo.lock", "Cargo.toml", "LICENSE", "configs/known/ids.json")}
    for member in re.findall(r'"(.+)"', members):
        files |= {ROOT / member / "Cargo.toml", *(ROOT / member).rglob("*.rs")}
    return {path for path in files if "target" not in path.relative_to(ROOT).parts}


def build_library() -> Path:
    """Return the path of the shared library, building it unless OBELYSK_LIBRARY names one."""
    if given := os.environ.get("OBELYSK_LIBRARY"):
        return Path(given)
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
    cargo = os.environ.get("CARGO", "cargo")
    command = [cargo, "build", "--locked", "--release", "--package", "obelysk-verify", "--target-dir", str(target)]
    if not shutil.which(cargo):
        sys.exit(f"building Obelysk's verifier needs Rust, and {cargo} was not found: install Rust, or a wheel")
    subprocess.run(command, cwd=ROOT, check=True)
    return target / "release" / LIBRARY


def workspace_version() -> str:
    """Return the version of the Cargo workspace."""
    if not (ROOT / "protocol" / "bindings").is_dir():
        sys.exit(f"{HERE} is a copy without Obelysk's sources: install a wheel, a source distribution or a git URL")
    found = re.search(r'^\[workspace\.package\]\nversion = "(.+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)
    if not found:
        sys.exit(f"{ROOT / 'Cargo.toml'} names no version")
    return found[1]


def platform(library: Path) -> str:
    """Return the wheel's platform tag. On Linux it names the oldest glibc that the library runs on."""
    here = sysconfig.get_platform().replace("-", "_").replace(".", "_")
    glibc_versions = re.findall(rb"GLIBC_2\.(\d+)", library.read_bytes())
    if here.startswith("linux_") and glibc_versions:
        return here.replace("linux_", f"manylinux_2_{max(map(int, glibc_versions))}_", 1)
    return here


def metadata(version: str) -> str:
    """Return the contents of the wheel's METADATA file."""
    fields = {
        "Metadata-Version": "2.4",
        "Name": "obelysk",
        "Version": version,
        "Summary": "Checks Obelysk's proofs of neural-network inference",
        "License-Expression": "Apache-2.0",
        "License-File": "LICENSE",
        "Requires-Python": ">=3.10",
        "Description-Content-Type": "text/markdown",
    }
    head = "".join(f"{key}: {value}\n" for key, value in fields.items())
    return f"{head}\n{(HERE / 'README.md').read_text()}"


def digest(content: bytes) -> str:
    """Return a file's digest in the format of the wheel's RECORD file."""
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
